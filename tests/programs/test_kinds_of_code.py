"""Code as tutorials of popular libraries teach it runs on executors, unchanged but for the call."""

from __future__ import annotations

import pytest

from tests.programs.conftest import Program

PROGRAMS = {
    "a class with helpers in a file of its own": (
        {
            "bank.py": """
import logging
logger = logging.getLogger(__name__)

class Account:
    def __init__(self, owner, balance=0):
        self.owner, self._balance = owner, balance
    @property
    def balance(self): return _rounded(self._balance)
    def deposit(self, amount):
        logger.info("deposit %s", amount)
        self._balance += amount
        return self

def _rounded(x): return round(x, 2)
""",
            "main.py": """
from bank import Account
account = client.submit(Account("Ada", 1.5).deposit, 2.251).result()
print(account.owner, account.balance, isinstance(account, Account))
""",
        },
        "Ada 3.75 True",
    ),
    "dataclasses, enums and named tuples": (
        {
            "models.py": """
from dataclasses import dataclass, field
from enum import Enum
from typing import NamedTuple

class Color(Enum):
    RED = 1

class Size(NamedTuple):
    width: int

@dataclass(frozen=True)
class Car:
    color: Color
    size: Size = Size(2)
    extras: list[str] = field(default_factory=list)
""",
            "main.py": """
from dataclasses import replace
from models import *
def paint(car): return replace(car, color=Color.RED), car.color is Color.RED
car, was_red = client.submit(paint, Car(Color.RED)).result()
print(car == Car(Color.RED), was_red, car.color is Color.RED)
""",
        },
        "True True True",
    ),
    "pydantic models": (
        {
            "schemas.py": """
from pydantic import BaseModel, Field, field_validator
class Item(BaseModel):
    name: str
    price: float = Field(gt=0)
    @field_validator("name")
    @classmethod
    def not_empty(cls, name): return name.strip()
""",
            "main.py": """
from schemas import Item
def double(item: Item) -> Item: return Item(name=item.name + " ", price=2 * item.price)
print(client.submit(double, Item(name="tea", price=2)).result())
""",
        },
        "name='tea' price=4.0",
    ),
    "abstract classes and a registry of plug-ins": (
        {
            "shapes/__init__.py": "from .base import create\nfrom . import square",
            "shapes/base.py": """
from abc import ABC, abstractmethod
registry = {}
class Shape(ABC):
    def __init_subclass__(cls): registry[cls.__name__.lower()] = cls
    @abstractmethod
    def area(self): ...
def create(name, *args): return registry[name](*args)
""",
            "shapes/square.py": """
from .base import Shape
class Square(Shape):
    def __init__(self, side): self.side = side
    def area(self): return self.side ** 2
""",
            "main.py": """
import shapes
def area(name, side): return shapes.create(name, side).area()
print(client.submit(area, "square", 3).result(), client.submit(shapes.create, "square", 2).result().area())
""",
        },
        "9 4",
    ),
    "decorators and caches": (
        {
            "tools.py": """
import functools, time
def timed(function):
    @functools.wraps(function)
    def wrapper(*args):
        began = time.perf_counter()
        return function(*args), time.perf_counter() >= began
    return wrapper

@functools.lru_cache(maxsize=None)
def fibonacci(n): return n if n < 2 else fibonacci(n - 1) + fibonacci(n - 2)

@timed
def slow(n): return fibonacci(n)

multiply = lambda a: lambda b: a * b
""",
            "main.py": """
import tools
print(client.submit(tools.slow, 50).result(), client.submit(tools.fibonacci, 10).result(), end=" ")
print([*client.map(tools.multiply(3), range(3))])
""",
        },
        "(12586269025, True) 55 [0, 3, 6]",
    ),
    "a model of scikit-learn with functions of its own": (
        {
            "features.py": """
from sklearn.base import BaseEstimator, TransformerMixin
class Squares(BaseEstimator, TransformerMixin):
    def fit(self, X, y=None): return self
    def transform(self, X): return X ** 2
""",
            "main.py": """
import numpy as np
from sklearn.linear_model import LinearRegression
from sklearn.pipeline import make_pipeline
from features import Squares
X = np.arange(6.0).reshape(-1, 1)
def train(X, y): return make_pipeline(Squares(), LinearRegression()).fit(X, y)
model = client.submit(train, X, X.ravel() ** 2).result()
print(round(float(model.predict(np.array([[10.0]]))[0])), type(model.steps[0][1]) is Squares)
""",
        },
        "100 True",
    ),
    "objects that calls change": (
        {
            "counters.py": """
class Counter:
    count = 0
    def add(self, number=1):
        self.count += number
        return self.count

def collect(item, seen=[]):
    seen.append(item)
    return len(seen)
""",
            "main.py": """
from counters import *
add = Counter().add
print([client.submit(add).result() for _ in range(9)], [*client.map(add, range(9))])
print([client.submit(collect, 1).result() for _ in range(9)], [*client.map(collect, range(9))])
""",
        },
        f"{[1] * 9} {[*range(9)]}\n{[1] * 9} {[1] * 9}",
    ),
    "a command line with a main function": (
        {
            "main.py": """
import argparse
from pathlib import Path
ROOT = Path(__file__).resolve().parent
def count(name, pattern): return sum(pattern in line for line in (ROOT / name).open())
def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--pattern", default="o")
    args = parser.parse_args()
    print(client.submit(count, "text.txt", args.pattern).result())
if __name__ == "__main__":
    main()
""",
            "text.txt": "one\ntwo\nthree\n",
        },
        "2",
    ),
    "a module that is run with -m, with a database": (
        {
            "shop/__init__.py": "",
            "shop/db.py": """
import sqlite3
connection = sqlite3.connect("shop.sqlite", check_same_thread=False)
connection.execute("create table if not exists sales (amount int)")
def total(): return connection.execute("select sum(amount) from sales").fetchone()[0]
""",
            "shop/main.py": """
from . import db
db.connection.execute("insert into sales values (5)"); db.connection.commit()
def total():
    from .db import total
    return total()
print(client.submit(db.total).result(), client.submit(total).result())
""",
        },
        "5 5",
    ),
}


@pytest.mark.parametrize(("files", "expected"), PROGRAMS.values(), ids=PROGRAMS)
@pytest.mark.nightly
def test_program(files: dict[str, str], expected: str, program: Program) -> None:
    main = "shop/main.py" if "shop/main.py" in files else "main.py"
    program.write({**files, main: "import ray_sched\nclient = ray_sched.connect()\n" + files[main]})
    assert program.run(*(("-m", "shop.main") if main != "main.py" else ())) == expected + "\n"
