"""A block: consecutive items of a map, which are sent and queued as one record.

A client sends a block under an id of its own, the *root*. Item 7 is the call `ROOT+7`. The Ingress splits
blocks as it needs, and each part has the id of its first item. A part with one item is an ordinary call.

The arguments of a block, and its answer, are a prefix and a `Block` message with those of each item.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire.codec import parse

PREFIX: Final = b"block:"
"""The prefix of a block. No serialized `Arguments` or `Value` begins with it."""
MARK: Final = "+"
MAX_ITEMS: Final = 1000


def is_block(content: bytes) -> bool:
    return content.startswith(PREFIX)


def joined(items: Sequence[bytes]) -> bytes:
    """Return the arguments, or the answer, of a block with these items."""
    return items[0] if len(items) == 1 else PREFIX + pb.Block(items=items).SerializeToString()


def items_in(content: bytes) -> list[bytes]:
    """Return the items that `joined` has put together. Raises BadMessageError."""
    return parse(pb.Block, content[len(PREFIX) :]).items[:] if is_block(content) else [content]


def count_in(content: bytes) -> int:
    """Return the number of items. Raises BadMessageError."""
    return len(parse(pb.Block, content[len(PREFIX) :]).items) if is_block(content) else 1


def is_nested(block: bytes, items: list[bytes]) -> bool:
    """Return whether one of a block's items is a block itself."""
    return block.find(PREFIX, 1) > 0 and any(map(is_block, items))


def item_id(root: str, position: int) -> str:
    return f"{root}{MARK}{position}"


def place_of(id: str) -> tuple[str, int]:
    """Return the root and the position in the id of an item; "" and 0 for other ids."""
    root, mark, position = id.rpartition(MARK)
    is_item = mark and len(position) < 10 and position.isascii() and position.isdigit()
    return (root, int(position)) if is_item and position == str(int(position)) else ("", 0)


def ids_from(first: str, count: int) -> list[str]:
    """Return the ids of the items of a block whose id is `first`."""
    if count == 1:
        return [first]
    root, start = place_of(first)
    prefix = root + MARK
    return [f"{prefix}{position}" for position in range(start, start + count)]
