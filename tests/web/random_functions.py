"""Functions with random signatures and models. Each returns a value that fits its annotation."""

from __future__ import annotations

import random
from typing import Any

HEAD = """
import collections.abc, dataclasses, datetime as dt, decimal, enum, math, pathlib, typing, uuid
from typing import Annotated, Any, Literal
import numpy as np, pydantic, typing_extensions
from pydantic import Field

class Color(enum.Enum):
    RED = "red"
    BLUE = "blue"

class Cat(pydantic.BaseModel):
    kind: Literal["cat"]
    lives: float = math.inf

class Dog(pydantic.BaseModel):
    kind: Literal["dog"]
    friend: typing.Optional["Dog"] = None
    age: int = None

class Foreign:
    pass
"""
SIMPLE = {
    "int": ["0", "-(10**20)"],
    "float": ["1.5", "math.nan", "-math.inf"],
    "str": ["''", "'ü😀'"],
    "bool": ["True"],
    "None": ["None"],
    "Any": ["[1, None]", "{'a': math.nan}"],
    "dt.date": ["dt.date(2030, 1, 2)"],
    "dt.datetime": ["dt.datetime(2030, 1, 2, 3, 4, 5, 6)", "dt.datetime(2030, 1, 2, tzinfo=dt.timezone.utc)"],
    "dt.time": ["dt.time(3, 4)"],
    "dt.timedelta": ["dt.timedelta(-1, 0.5)", "dt.timedelta(400)"],
    "decimal.Decimal": ["decimal.Decimal('1E+3')", "decimal.Decimal('1.10')"],
    "uuid.UUID": ["uuid.UUID(int=5)"],
    "pathlib.Path": ["pathlib.Path('a/b')"],
    "Color": ["Color.RED"],
    "Literal[1, 'a']": ["1", "'a'"],
    "Annotated[float, Field(ge=0, le=math.inf)]": ["2.0", "math.inf"],
    r"Annotated[str, Field(pattern=r'^\p{L}+$')]": ["'é'"],
    "Annotated[Cat | Dog, Field(discriminator='kind')]": ["Cat(kind='cat')", "Dog(kind='dog')"],
    "np.ndarray": ["np.array([[1.5, np.nan]])", "np.array(1)"],
    "set[float]": ["{math.inf, -math.inf}"],
}
"""Annotations, and values that fit them."""
PNG = r"b'\x89PNG\r\n\x1a\n'"


class _Source:
    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.parts = [HEAD]

    def typed(self, depth: int = 2) -> tuple[str, str]:
        """Return an annotation, and a value that fits it."""
        if not depth or self.random.random() < 0.4:
            annotation = self.random.choice([*SIMPLE])
            return annotation, self.random.choice(SIMPLE[annotation])
        if self.random.random() < 0.4:
            return self.record(depth)
        (first, value), (second, other) = self.typed(depth - 1), self.typed(depth - 1)
        return self.random.choice(
            [
                (f"list[{first}]", f"[{value}]"),
                (f"dict[str, {first}]", f"{{'a': {value}}}"),
                (f"tuple[{first}, {second}]", f"({value}, {other})"),
                (f"typing.Optional[{first}]", value),
                (f"typing.Union[list[{first}], dict[str, {second}]]", f"{{'b': {other}}}"),
            ]
        )

    def record(self, depth: int) -> tuple[str, str]:
        """Add a class with two fields. Different classes share a few names."""
        (first, value), (second, default) = self.typed(depth - 1), self.typed(depth - 1)
        name, variable = self.random.choice(["Item", "Größe"]), f"Class{len(self.parts)}"
        model = f"class {name}(pydantic.BaseModel, arbitrary_types_allowed=True):"
        head, given = self.random.choice(
            [
                (model, f" = Field(default_factory=lambda: {default}, alias='B')"),
                (model, f" = {default}"),
                (
                    f"@dataclasses.dataclass\nclass {name}:",
                    f" = dataclasses.field(default_factory=lambda: {default})",
                ),
                (f"class {name}(typing_extensions.TypedDict, total=False):", ""),
            ]
        )
        self.parts.append(f"{head}\n    a: {first}\n    b: {second}{given}\n{variable} = {name}")
        return variable, f"{variable}(a={value})"

    def parameter(self, name: str, has_default: bool) -> str:
        annotation, value = self.typed()
        if self.random.random() < 0.2:
            annotation, value = self.random.choice(
                [("bytes", "b''"), ("list[bytes]", "[]"), ("Foreign", "None")]
            )
        default = self.random.choice(
            [value, "None", "math.inf", "'text'", f"Field({value}, description='d')"]
        )
        return f"{name}: {annotation}" + (f" = {default}" if has_default else "")

    def function(self, name: str) -> None:
        chance, required = self.random.random, self.random.randint(0, 2)
        parameters = [
            self.parameter(f"p{place}", place >= required) for place in range(self.random.randint(0, 3))
        ]
        if parameters and chance() < 0.3:
            parameters.insert(1, "/")
        if chance() < 0.4:
            keyword = self.parameter(self.random.choice(["k", "limit"]), chance() < 0.5)
            parameters += [self.random.choice(["*", "*rest: int"]), keyword]
        if chance() < 0.2:
            parameters.append("**more: float")
        annotation, value = self.typed()
        result, body = self.random.choice(
            [
                *[(f" -> {annotation}", f"return {value}")] * 6,
                ("", f"return {self.random.choice([value, PNG])}"),
                (" -> bytes", f"return {self.random.choice([PNG, 'bytes(1)'])}"),
                (f" -> typing.Union[bytes, list[{annotation}]]", f"return {self.random.choice([PNG, '[]'])}"),
                (f" -> collections.abc.Iterator[{annotation}]", f"yield {value}"),
                (self.random.choice(["", " -> str", " -> collections.abc.Iterator[bytes]"]), f"yield {PNG}"),
            ]
        )
        start = self.random.choice(["def", "async def"])
        self.parts.append(f"{start} {name}({', '.join(parameters)}){result}:\n    {body}")


def random_functions(seed: int, count: int) -> dict[str, Any]:
    """Return functions by name, as a script would define them."""
    source, names = _Source(seed), [f"random_{seed}_{number}" for number in range(count)]
    for name in names:
        source.function(name)
    variables: dict[str, Any] = {"__name__": "__main__"}
    exec(compile("\n\n".join(source.parts), "<random>", "exec", dont_inherit=True), variables)
    return {name: variables[name] for name in names}
