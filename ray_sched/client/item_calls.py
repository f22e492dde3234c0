"""Makes the calls for the items of a map, with the function as it was when the map started.

While the map starts, its function takes on the definitions that the items name (`code/definitions.py`).
Later, the program's variables may have changed. So a definition that is new then is sent with its item.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, Final

from ray_sched.blobs import own_files
from ray_sched.client.calls.call_maker import MAX_ITEM_BYTES
from ray_sched.client.calls.pending_block import BlockMaker
from ray_sched.client.functions import RemoteFunction
from ray_sched.client.future import Future
from ray_sched.client.values.aliases import CallableObjects, aliases_in
from ray_sched.client.values.arguments import PackedArguments
from ray_sched.client.values.repeated_objects import RepeatedObjects, are_passive
from ray_sched.code.definitions import Definitions, Namer, warn_of_own_copies
from ray_sched.core.values.references import names_stored_value
from ray_sched.errors import InvalidArgumentError
from ray_sched.pickling import ItemPickler
from ray_sched.runtime.placeholders import using
from ray_sched.serialization.values import dumps_small
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.codec import delimited

BRIEF_ITEMS: Final = 200
"""If a map has at most this many items, its function is sent inside its calls."""
MAX_VARIANTS: Final = 32
"""How often a map's function takes on further definitions. Each item might have a class of its own."""
_SEQUENCES: Final = (list, tuple, range)


class ItemCalls:
    """The calls of one map. One thread at a time may add items. Raises as `RemoteFunction.name` does.

    Args:
        objects: Those of the callable, if it has any.
        call_with_objects: Makes the call for an item that has one of these `objects`.
    """

    def __init__(
        self,
        remote: RemoteFunction[..., Any],
        iterables: Sequence[Iterable[Any]],
        chunk_size: int,
        objects: CallableObjects | None,
        call_with_objects: Callable[..., Future[Any]],
    ) -> None:
        self._remote = remote
        self._iterables = iterables
        self._chunk_size = chunk_size
        self._objects = objects
        self._call_with_objects = call_with_objects
        self._is_brief = any(type(each) in _SEQUENCES and not each[BRIEF_ITEMS:] for each in iterables)  # type: ignore[index]
        self._names_definitions = remote.carries_definitions
        self._variants_left = MAX_VARIANTS
        self._repeated = RepeatedObjects(iterables if self._names_definitions else ())
        try:
            self._carry(self._repeated.definitions)
        except InvalidArgumentError:  # this raises if the function is at fault, and the items if they are
            self._repeated = RepeatedObjects(())
            self._carry({})
        self.blocks = self._blocks and BlockMaker(self._pack, self._send, self._blocks.call_later)
        """None if each item has to be a call of its own."""

    @contextmanager
    def starting(self) -> Iterator[None]:
        """Return the context in which `Client.map` reads the first items."""
        try:
            with using(own_files.unchanged, {} if are_passive(self._iterables) else None):
                yield
        finally:
            self._variants_left, self._iterables = 0, ()

    def call(self, *item: Any) -> Future[Any]:
        """Make the call for an item, without a block."""
        if self._objects is not None and self._objects.are_in(item):
            return self._call_with_objects(*item)
        if not self._names_definitions:
            return self._fixed(*item)
        packed = self._packed(item)
        return self._fixed.call_packed(packed)

    def _pack(self, item: Sequence[Any]) -> bytes | Callable[[], Future[Any]]:
        if self._objects is not None and self._objects.are_in(item):
            return partial(self._call_with_objects, *item)
        if self._names_definitions:
            if (small := self._small(item)) is not None:
                return small
            token = own_files.keeps_small_pickles.set(True)  # only native executors get blocks
            try:
                item = self._packed(item)
            finally:
                own_files.keeps_small_pickles.reset(token)
        assert self._blocks is not None
        return self._blocks.pack(item)

    def _small(self, item: Sequence[Any]) -> bytes | None:
        """Return serialized `Arguments` without a message object; None if the item needs more."""
        item = self._repeated.replaced(item)
        if len(item) > 1 and aliases_in(item).joined:
            return None
        arguments = b""
        for argument in item:
            if (value := dumps_small(argument)) is None:
                if (body := self._pickler.dumps(argument)) is None:
                    return None
                value = delimited(cb.Value.BODY_FIELD_NUMBER, body)
            arguments += delimited(cb.Arguments.VALUES_FIELD_NUMBER, value)
        return arguments if len(arguments) <= MAX_ITEM_BYTES and not names_stored_value(arguments) else None

    def _send(self, items: list[bytes]) -> Any:
        assert self._blocks is not None
        return self._blocks.send(items)  # the latest variant has the definitions of all earlier ones

    def _packed(self, item: Sequence[Any]) -> PackedArguments:
        """Pickle an item, and switch to a function that carries its definitions."""
        namer = Namer(None if self._variants_left else self._keys)
        packed = self._remote.pack(self._repeated.replaced(item), None, namer)
        if namer.found.keys() <= self._definitions.keys():
            return packed
        try:
            self._carry({**self._definitions, **namer.found})
        except InvalidArgumentError as error:
            packed = self._remote.pack(item, None, Namer(self._keys))  # this raises if the item is at fault
            warn_of_own_copies(error)
        self._variants_left -= 1
        return packed

    def _carry(self, definitions: Definitions) -> None:
        self._fixed = self._remote.fixed(self._is_brief, definitions)
        self._blocks = self._fixed.block_maker(self._chunk_size)
        self._definitions = definitions
        self._keys = {id(definition): key for key, definition in definitions.items()}
        self._pickler = ItemPickler(Namer(self._keys), MAX_ITEM_BYTES, keeps_files=True)
