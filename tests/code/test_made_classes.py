"""A class that a call makes uses the classes of the call that gets its object, also on the same executor."""

import pydantic
import pytest

from tests.code.machine import START, Machine

pytestmark = pytest.mark.slow

SHOP = """
import pydantic
from typing import Generic, TypeVar
T = TypeVar("T")
class Box(pydantic.BaseModel, Generic[T]):
    x: T
def derived(base):
    class Derived(base): pass
    return Derived
"""
SCRIPT = """
import dataclasses, enum, pydantic, shop, typing
from ray_sched.serialization.values import dumps, loads
class Item(pydantic.BaseModel):
    n: int = 0
class Bag(pydantic.BaseModel, typing.Generic[shop.T]):
    x: shop.T
class Color(enum.Enum): pass
"""
CHECK = """
assert check(make()) and check(call(make)) and call(check, make())
result = call(lambda: dumps(make(), by_name=True))
assert call(lambda result: check(loads(result)), result)
assert call(lambda: type(loads(dumps(made := make(), by_name=True))) is type(made))
"""
CASES = {
    "a subclass": """
def make():
    class Made(Item): pass
    return Made()
def check(made): return isinstance(made, Item)
""",
    "a subclass from a module's function": """
def make(): return shop.derived(Item)()
def check(made): return isinstance(made, Item)
""",
    "an enum": """
def make():
    class Made(Color):
        RED = 1
    return Made.RED
def check(made): return isinstance(made, Color)
""",
    "the value of an enum": """
def make(): return enum.Enum("Made", {"FIRST": Item()}).FIRST
def check(made): return made.value == Item()
""",
    "an attribute": """
def make(): return type("Made", (), {"item": Item()})()
def check(made): return isinstance(made.item, Item)
""",
    "a method": """
def make():
    class Made:
        def item(self): return Item()
    return Made()
def check(made): return isinstance(made.item(), Item)
""",
    "a property": """
def make():
    class Made:
        item = property(lambda self: Item())
    return Made()
def check(made): return isinstance(made.item, Item)
""",
    "a field": """
def make(): return pydantic.create_model("Made", items=(list[Item], []))()
def check(made): return isinstance(type(made)(items=[{}]).items[0], Item)
""",
    "a script's generic model": """
def make(): return Bag[int](x=1)
def check(made): return isinstance(made, Bag[int])
""",
    "a module's generic model with a script's class": """
def make(): return shop.Box[shop.Box[list[Item]]](x={"x": []})
def check(made): return isinstance(made, shop.Box[shop.Box[list[Item]]])
""",
}
ORDERS = """
import pydantic, shop
class Order(pydantic.BaseModel):
    parent: "shop.Box[Order] | None" = None
"""
RECURSIVE = """
import orders
class Tree(pydantic.BaseModel, typing.Generic[shop.T]):
    x: shop.T
    children: list["Tree[shop.T]"] = []
@dataclasses.dataclass
class Leaf:
    n: int
"""
# A class, and the fields of one of its objects.
MODELS = {
    "Tree[int]": "x=1, children=[{'x': 2}]",
    "Tree[Item]": "x={}, children=[{'x': {}}]",
    "Tree[list[Leaf]]": "x=[{'n': 1}]",
    "Tree[Tree[str]]": "x={'x': 'a'}",
    "Bag[Tree[float]]": "x={'x': 1}",
    "shop.Box[orders.Order]": "x={'parent': {'x': {}}}",
}


@pytest.mark.parametrize("name", CASES)
def test_an_object_has_the_classes_of_the_call_that_gets_it(machine: Machine, name: str) -> None:
    (machine.folder / "shop.py").write_text(SHOP)
    assert machine.run(START + SCRIPT + CASES[name] + CHECK) == ""


@pytest.mark.skipif(pydantic.VERSION.startswith("2.11."), reason="it cannot resolve these annotations")
@pytest.mark.parametrize("model", MODELS)
def test_a_recursive_generic_model_keeps_its_identity(machine: Machine, model: str) -> None:
    (machine.folder / "shop.py").write_text(SHOP)
    (machine.folder / "orders.py").write_text(ORDERS)
    functions = f"""
def make(): return {model}({MODELS[model]})
def check(made): return type(made) is {model} and made == make()
"""
    assert machine.run(START + SCRIPT + RECURSIVE + functions + CHECK) == ""
