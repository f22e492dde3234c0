"""Reads the YAML files that people write.

Scalars stay strings, because YAML would read 0123 as 83, 1.10 as 1.1, 10:20 as 620, and no as False. The type
of a setting decides what its string means.

Import this module only where it is needed: PyYAML is slow to import.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any, Final, NoReturn

import yaml

from ray_sched.errors import ConfigError

MAX_BYTES: Final = 1_000_000
"""The limit for a file, and for its content with all aliases expanded."""
MAX_DEPTH: Final = 50
_STANDARD: Final = "tag:yaml.org,2002:"
_SCALAR_TAGS: Final = ("str", "int", "float", "bool", "timestamp", "value", "merge")
_TAGS: Final = {_STANDARD + name for name in (*_SCALAR_TAGS, "null", "seq", "map")}
_TOO_DEEP: Final = f"it has more than {MAX_DEPTH} levels of nesting, or an alias that contains itself"


class Unquoted(str):
    """A scalar without quotes. Where no type is declared, it may stand for a number or a boolean."""


def read_yaml(file: Path) -> Any:
    """Return the content of a file: dictionaries, lists, strings and None. Raises ConfigError."""
    try:
        with file.open("rb") as stream:
            content = stream.read(MAX_BYTES + 1)
        if len(content) <= MAX_BYTES:
            return yaml.load(content, _Loader)  # UTF-8, or UTF-16 with a byte order mark
        problem = f"it is larger than {MAX_BYTES:,} bytes"
    except OSError as error:
        problem = str(error.strerror)
    except RecursionError:
        problem = _TOO_DEEP
    except yaml.reader.ReaderError:
        problem = "save it as UTF-8, without control characters"
    except yaml.MarkedYAMLError as error:
        where = f"line {error.problem_mark.line + 1}: " if error.problem_mark else ""
        problem = f"{where}{error.problem}" + (f" ({error.context})" if error.context else "")
    except (ValueError, OverflowError):
        problem = r"it has an escape sequence \U that is no character"
    raise ConfigError(f"{file}: cannot be read as a YAML file: {problem}")


class _Loader(yaml.SafeLoader):
    """Also refuses duplicate keys, and documents that exceed the limits."""

    _size = 0

    def construct_document(self, node: yaml.Node) -> Any:
        self._check(node, depth=0)
        return super().construct_document(node)

    def _check(self, node: yaml.Node, depth: int) -> None:
        """Visit a node once for each alias of it."""
        self._size += 1 + len(node.value)
        if self._size > MAX_BYTES:
            _refuse(node, f"with its aliases expanded, it is larger than {MAX_BYTES:,} bytes")
        if depth > MAX_DEPTH:
            _refuse(node, _TOO_DEEP)
        if node.tag not in _TAGS:
            tag = node.tag.replace(_STANDARD, "!!")
            _refuse(node, f"the tag {tag} is not supported; write the value itself, in quotes if it has a !")
        if isinstance(node, yaml.SequenceNode):
            for item in node.value:
                self._check(item, depth + 1)
        elif isinstance(node, yaml.MappingNode):
            lines: dict[str, int] = {}
            for key, value in node.value:
                if not isinstance(key, yaml.ScalarNode):
                    _refuse(key, "a key must be a string; put a value such as {{ name }} in quotes")
                line = key.start_mark.line + 1
                if key.value in lines:
                    _refuse(key, f"duplicate key {key.value} in lines {lines[key.value]} and {line}")
                lines[key.value] = line
                self._check(key, depth + 1)
                self._check(value, depth + 1)

    def _string(self, node: Any) -> str:
        text = self.construct_scalar(node)
        untagged = self.resolve(yaml.ScalarNode, text, (True, False))  # type: ignore[no-untyped-call]
        is_tagged_as_string = node.tag == f"{_STANDARD}str" and node.tag != untagged
        return text if node.style or is_tagged_as_string else Unquoted(text)


for _name in _SCALAR_TAGS:
    _Loader.add_constructor(_STANDARD + _name, _Loader._string)


def _refuse(node: yaml.Node, problem: str) -> NoReturn:
    raise yaml.MarkedYAMLError(problem=problem, problem_mark=node.start_mark)
