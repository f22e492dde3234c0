"""A script's annotations, type aliases and generic models mean the same in a call."""

import sys

import pytest

from tests.code.machine import START, Machine

pytestmark = pytest.mark.slow

MODELS = """
import pydantic
from typing import Generic, NewType, TypeVar
T = TypeVar("T")
class Box(pydantic.BaseModel, Generic[T]):
    x: T
class Item(pydantic.BaseModel):
    n: int
"""
FOR_ALL = {
    "a model": MODELS + """
class Larger(Item):
    item: Item
same(lambda: repr(Larger(n="1", item={"n": 2})))
same(lambda larger: larger.model_dump(), Larger(n=1, item=Item(n=2)))
""",
    "a generic model": MODELS + """
for kind, value in (int, 1), (Item, Item(n=1)), (list[Item], [Item(n=1)]):
    assert call(lambda box, kind: isinstance(box, Box[kind]), Box[kind](x=value), kind)
    assert type(call(lambda kind, value: Box[kind](x=value), kind, value)) is Box[kind]
    assert type(call(lambda box: box, Box[kind](x=value))) is Box[kind]
""",
    "its subclass, and a field": MODELS + """
class Numbers(Box[int]): pass
class Outer(pydantic.BaseModel):
    box: Box[Item]
def check(numbers, outer): return isinstance(numbers, Box[int]), type(outer.box) is Box[Item]
same(check, Numbers(x=1), Outer(box={"x": {"n": 1}}))
same(lambda: Outer(box=Box[Item](x=Item(n=2))))
""",
    "a generic model that the program has changed, or whose argument is a string": MODELS + """
Numbers, Items = Box[int], Box[list["Item"]]
Numbers.label = "numbers"
same(lambda: (Numbers.label, Items(x=[{"n": 1}]).model_dump()))
""",
    "a function that validates its arguments": MODELS + """
import threading
secret, lock, factor = "not for executors", threading.Lock(), 2
@pydantic.validate_call(validate_return=True)
def scaled(x: int, item: Item) -> float: return factor * x * item.n
@pydantic.validate_call(config={"defer_build": True})
def total(n: int) -> int: return n and n + total(str(n - 1))
for factor in 2, 3:
    same(scaled, "2", {"n": 5})
    same(lambda: repr(scaled("2", Item(n=5))))
same(total, "3")
assert secret.encode() not in sent()
""",
    "a model that names a later one": MODELS + """
import threading
secret, lock = "not for executors", threading.Lock()
class Early(pydantic.BaseModel):
    late: "Late"
class Late(pydantic.BaseModel): pass
same(lambda: Early(late={}))
assert secret.encode() not in sent()
""",
    "a NewType": """
from typing import NewType
Id = NewType("Id", int)
Id.table = "users"
same(lambda kind: (kind is Id, Id.table), Id)
assert call(lambda: Id) is Id and call(lambda kind: kind, Id) is Id
Old, Id = Id, NewType("Id", str)
same(lambda kind: (kind is Id, kind.__supertype__), Old)
""",
}  # fmt: skip
HIDDEN = """
import dataclasses, threading, typing
from annotationlib import Format, get_annotations
secret, lock = "not for executors", threading.Lock()
"""
FROM_3_14 = {
    "an alias": """
class Leaf: pass
type Id = int
type Tree = Leaf | list[Tree]
type Pair[T] = tuple[T, T]
same(lambda kinds: [each in {Id: 1, Tree: 2, Pair: 3} for each in kinds], [Id, Tree, Pair])
assert call(lambda: [Id, Tree, Pair]) == [Id, Tree, Pair] == call(lambda kinds: kinds, [Id, Tree, Pair])
same(lambda: Tree.__value__ == Leaf | list[Tree])
""",
    "a dataclass that names itself": HIDDEN + """
@dataclasses.dataclass
class Node:
    value: int
    next: Node | None = None
    leaves: list[Leaf] = ()
class Leaf: pass
same(lambda: Node(1, Node(2)))
same(lambda node: node.next.value, Node(1, Node(2)))
same(lambda: [type(each.type).__name__ for each in dataclasses.fields(Node)])
same(lambda: dataclasses.fields(Node)[1].type.evaluate() == Node | None)
same(lambda: typing.get_type_hints(Node) == {"value": int, "next": Node | None, "leaves": list[Leaf]})
assert secret.encode() not in sent()
""",
    "a model that names a later one": HIDDEN + """
import pydantic
class Node(pydantic.BaseModel):
    next: Node | None = None
    leaf: Leaf | None = None
class Leaf(pydantic.BaseModel): pass
same(lambda: Node(next={"leaf": {}}))
assert secret.encode() not in sent()
""",
    "a generic model within its argument": MODELS + """
class Order(pydantic.BaseModel):
    parent: Box[Order] | None = None
same(lambda: type(Order(parent={"x": {}}).parent) is Box[Order])
same(lambda: Order(parent=Box[Order](x=Order())))
class Line(pydantic.BaseModel):
    basket: "Box[Basket] | None" = None
class Basket(pydantic.BaseModel):
    line: Line
Line.model_rebuild()
same(lambda: type(Line(basket={"x": {"line": {}}}).basket) is Box[Basket])
same(lambda: Line(basket=Box[Basket](x=Basket(line=Line()))))
import dataclasses
class Shelf(pydantic.BaseModel):
    crate: Box[Crate] | None = None
@dataclasses.dataclass
class Crate:
    shelf: Shelf
Shelf.model_rebuild()
same(lambda: type(Shelf(crate={"x": {"shelf": {}}}).crate) is Box[Crate])
same(lambda box: box.model_dump(), Box[Crate](x=Crate(Shelf())))
""",
    "the default of a type parameter": """
import pydantic, typing
class Box[T = int](pydantic.BaseModel):
    x: T
class Crate[T = int](Box[T]): pass
U = typing.TypeVar("U", default=int)
class Bag(pydantic.BaseModel, typing.Generic[U]):
    x: U
def doubled(model):
    class Sub(model): pass
    model.model_rebuild(force=True)
    adapted = pydantic.TypeAdapter(model).validate_python({"x": "21"})
    return [each.x * 2 for each in (model(x="21"), Sub(x="21"), adapted)]
for model in Box, Crate, Bag:
    assert call(doubled, model) == doubled(model) == [42] * 3
""",
    "an attrs class that refers to itself": """
import attrs
def make():
    @attrs.define
    class Local:
        next: Local | None = None
    return Local(Local())
@attrs.define
class Link:
    next: Link | None = None
    items: list = attrs.Factory(list)
same(lambda link: Link(link), Link(Link()))
same(lambda local: local.next.next, make())
same(lambda: attrs.resolve_types(Link) and attrs.fields(Link).next.type == Link | None)
""",
    "one unknown name": HIDDEN + """
def handler(count: int, price: Unknown, prices: list[Unknown]): pass
@dataclasses.dataclass
class Line:
    count: int
    price: Unknown = None
same(lambda: [get_annotations(each, format=Format.FORWARDREF)["count"] for each in (handler, Line)])
hints = call(lambda: typing.get_type_hints(handler, localns={"Unknown": float}))
assert hints == {"count": int, "price": float, "prices": list[float]}
same(lambda: Line(1))
assert secret.encode() not in sent()
""",
}  # fmt: skip


@pytest.mark.parametrize("name", FOR_ALL)
def test_a_type_keeps_its_identity(machine: Machine, name: str) -> None:
    assert machine.run(START + FOR_ALL[name]) == ""


@pytest.mark.skipif(sys.version_info < (3, 14), reason="annotations are evaluated at once there")
@pytest.mark.parametrize("name", FROM_3_14)
def test_a_lazy_annotation(machine: Machine, name: str) -> None:
    assert machine.run(START + FROM_3_14[name]) == ""
