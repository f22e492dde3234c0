"""A search for the best parameters with scikit-learn, whose `n_jobs` run on the cluster.

pip install scikit-learn
python grid_search.py
"""
# pyright: basic

from sklearn.datasets import load_iris
from sklearn.model_selection import GridSearchCV
from sklearn.tree import DecisionTreeClassifier

import ray_sched

if __name__ == "__main__":
    data, labels = load_iris(return_X_y=True)
    search = GridSearchCV(DecisionTreeClassifier(random_state=0), {"max_depth": [1, 2, 3]}, n_jobs=-1)
    with ray_sched.start() as client, client.joblib():
        search.fit(data, labels)
    print("best depth:", search.best_params_["max_depth"])
