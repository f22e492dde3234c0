"""Variables that are too large to be sent inside a call."""

import numpy as np

weights = np.zeros(300_000)
counts = dict.fromkeys(range(30_000), 0)


def first():
    return int(weights[0]), counts[0]
