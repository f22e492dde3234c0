"""A web server for predictions. Each one is a DAG of three functions, which run on the executors.

pip install fastapi uvicorn
ray-sched up --detach
uvicorn serving:app &
curl "http://127.0.0.1:8000/predict?text=a+good+day"
"""

from typing import Any

from fastapi import FastAPI

import ray_sched
from ray_sched import Future

app = FastAPI()
client = ray_sched.connect()
WEIGHTS = {"good": 1.0, "great": 2.0, "bad": -1.0, "awful": -2.0}


@client.function
def words(text: str) -> list[str]:
    return text.lower().split()


@client.function
def score(found: list[str], sign: int) -> float:
    weights = (sign * WEIGHTS.get(word, 0.0) for word in found)
    return sum(weight for weight in weights if weight > 0)


@client.function
def verdict(good: float, bad: float) -> str:
    return "happy" if good > bad else "sad" if bad > good else "neutral"


@client.dag
def predict(text: str) -> Future[str]:
    # `Any`, because type checkers see futures here, and not the words and numbers that the functions get.
    found: Any = words(text)
    good: Any = score(found, 1)
    bad: Any = score(found, -1)
    return verdict(good, bad)


@app.get("/predict")
async def answer(text: str) -> dict[str, str]:
    return {"text": text, "mood": await predict(text)}
