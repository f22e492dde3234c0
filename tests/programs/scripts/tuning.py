"""The module of `like_a_module.py`."""

import threading

THRESHOLD = 5
params = {"runs": 0}


class Counter:
    def above(self):
        return sum(number > THRESHOLD for number in range(10))


class Settings:
    def __init__(self):
        self.scale, self.lock = 1, threading.Lock()


settings = Settings()
