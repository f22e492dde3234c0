"""Finds the keys that the arguments of a call refer to, without unpickling the arguments.

The keys are only hints for choosing an executor. So any bytes are
accepted, and other objects with an attribute `key` may be mistaken for references.
"""

from __future__ import annotations

import pickletools
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import lru_cache
from itertools import islice
from typing import Any, Final

from ray_sched.core.calls.call import MAX_CACHED_BYTES, Header
from ray_sched.core.calls.destination import SHARED_VALUES
from ray_sched.errors import BadMessageError
from ray_sched.wire import blocks
from ray_sched.wire import cloudburst_pb2 as cb

MAX_OPCODES: Final = 4096
"""Opcodes that are read for one call: enough for a hundred references, and at most some milliseconds of
work."""
MAX_INPUTS: Final = 100

_MARKER: Final = b"CloudburstReference"
_LIST_ENDS: Final = (b"a.", b"e.")
_DICT_ENDS: Final = (b"s.", b"u.")
"""How the pickles of lists and dictionaries end. Only Cloudburst's functions get the references in lists."""
_SHARED: Final = SHARED_VALUES.encode()
_SHARED_KEY: Final = re.compile(rb"\x8c.(%s[ -~]+)\x94" % re.escape(_SHARED), re.DOTALL)
"""The key of a shared value, as a string in a pickle."""
# What pickle and cloudpickle write for a reference. To read its opcodes takes ten times as long.
_REFERENCE: Final = re.compile(
    rb"\x80[\x04\x05]\x95.{8}\x8c\x1bcloudburst\.shared\.reference\x94\x8c\x13CloudburstReference\x94\x93\x94"
    rb"\)\x81\x94\}\x94\(\x8c\x03key\x94\x8c(.)(.*)\x94\x8c\x0bdeserialize\x94[\x88\x89]"
    rb"(?:\x8c\x04copy\x94\x89)?ub\.",
    re.DOTALL,
)


def may_refer(serialized: bytes) -> bool:
    """Return False if serialized arguments certainly contain no reference. This is a fast pre-check."""
    return serialized.find(_MARKER) >= 0  # `in` takes twice as long


def names_stored_value(serialized: bytes) -> bool:
    """Return False if serialized arguments certainly contain neither a reference nor a shared value."""
    return may_refer(serialized) or serialized.find(_SHARED) >= 0


def input_keys(header: Header, arguments: bytes) -> tuple[str, ...]:
    """Return the names of the cached values that a call, or a block, reads on a native executor.

    These are references, shared values at any depth of an argument, and the files of large arguments.
    """
    if not header.fields.has_files and not may_refer(arguments) and arguments.find(_SHARED) < 0:
        return ()
    return (_cached_keys_in if len(arguments) <= MAX_CACHED_BYTES else _keys_in)(header, arguments)


def _keys_in(header: Header, arguments: bytes) -> tuple[str, ...]:
    keys = []
    with suppress(BadMessageError):
        given = [] if blocks.is_block(arguments) else header.parse_arguments(arguments)
        values = [value for each in given for value in each.values]
        keys += references_of(values, in_lists=header.is_cloudburst)
        for value in values:
            keys += [part.file for part in value.parts] or [value.shared]
    keys += [match[1].decode() for match in islice(_SHARED_KEY.finditer(arguments), MAX_INPUTS)]
    return (*islice(dict.fromkeys(filter(None, keys)), MAX_INPUTS),)


_cached_keys_in: Final = lru_cache(maxsize=1024)(_keys_in)


def references_of(values: Iterable[cb.Value], *, in_lists: bool = False) -> list[str]:
    """Return the keys that these arguments refer to, in order and with repetitions."""
    keys: list[str] = []
    budget = iter(range(MAX_OPCODES))
    skipped = _DICT_ENDS if in_lists else _LIST_ENDS + _DICT_ENDS
    for value in values:
        if value.type == cb.DEFAULT and _MARKER in value.body and not value.body.endswith(skipped):
            with suppress(ValueError, Warning):  # the pickle is broken, and warnings may be errors
                keys += _references_in(value.body, budget)
    return keys


def _references_in(body: bytes, budget: Iterator[int]) -> list[str]:
    match = _REFERENCE.fullmatch(body)
    if match and match[1][0] == len(match[2]):
        return [match[2].decode()]
    keys = []
    memo: dict[Any, str | None] = {}
    last: str | None = None
    """The text that the last opcode has put on the stack, if any."""
    for _, (opcode, argument, _) in zip(budget, pickletools.genops(body), strict=False):
        name = opcode.name
        if name == "MEMOIZE" or "PUT" in name:
            memo[len(memo) if name == "MEMOIZE" else argument] = last
            continue
        text = argument if "UNICODE" in name else memo.get(argument) if "GET" in name else None
        if last == "key" and text is not None:
            keys.append(text)
            text = None
        last = text
    return keys
