"""Serializes the items of a map. What they have in common is examined once, and sent once.

The bytes load as those of `arguments.py` do. An item that needs more, such as a future or a file, is left to
that module.

The common values of their pickles (see `serialization/item_pickler.py`) include the large objects that many
items contain. Each item loads its own copy of such an object.
"""

from __future__ import annotations

import pickle
from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from itertools import repeat
from typing import Any, Final, NamedTuple

from ray_sched.blobs import own_files
from ray_sched.client.calls.pending_block import BlockMaker
from ray_sched.client.shared_values import Shared
from ray_sched.client.values.aliases import has_state
from ray_sched.code import definitions
from ray_sched.code.captured import CONSTANTS, HasFunction, is_code
from ray_sched.code.contents import Contents
from ray_sched.core.values.references import may_refer
from ray_sched.runtime.placeholders import using
from ray_sched.serialization import arrays, pickling, unpickling
from ray_sched.serialization.item_pickler import ItemPickler
from ray_sched.serialization.reference import CloudburstReference
from ray_sched.serialization.values import dumps_small
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.codec import delimited

MAX_ITEM_BYTES: Final = 1 << 14
"""An item of a map with larger arguments is a call of its own."""
COMMON_BYTES: Final = 1 << 12
"""The items of this size are searched for an object that they have in common."""
MAX_COMMON_BYTES: Final = 1 << 24
"""The items with a larger value share its file: see `blobs/own_files.py`."""
MAX_UPLOADS: Final = 8
ITEMS_BEFORE_UPLOAD: Final = 8
CANDIDATES: Final = 4
_VALUES: Final = cb.Arguments.VALUES_FIELD_NUMBER
_BODY: Final = cb.Value.BODY_FIELD_NUMBER
_LOAD: Final = pickling.global_opcode(unpickling.__name__, unpickling.load.__name__)

Memo = Mapping[int, tuple[int, Any]]
Share = Callable[[Any], Shared[Any] | None]
"""Uploads a value that calls only read. Returns None if executors cannot get it that way."""


def are_passive(iterables: Iterable[Any]) -> bool:
    """Return whether reading the iterables runs no code of the program, which could modify an item."""
    return all(type(each) in (list, tuple, range, repeat) for each in iterables)


class _Repeated(NamedTuple):
    """An object that many items contain."""

    original: Any
    contents: Contents
    inner: Set[int]
    """The ids of the mutable objects in it."""


class _Pickler(ItemPickler):
    def __init__(self) -> None:
        super().__init__(MAX_COMMON_BYTES, keeps_files=True)
        self.code: list[Any] = []
        """The program's code that the pickles have met. That of a common value is met only once."""

    def reduce_object(self, obj: Any) -> Any:
        is_stored = type(obj) is CloudburstReference and definitions.in_stored_value(obj.key)
        if is_stored or type(obj) is Shared or isinstance(obj, HasFunction):
            raise ValueError("the call may need a value in the store, or its definitions")
        return super().reduce_object(obj)

    def reduce_code(self, obj: Any) -> Any:
        with using(pickling.met_code, self.code):
            if definitions.is_definition(obj) and not definitions.has_defaults_by_value(obj):
                return definitions.reduce_to_name(obj, self)
            return super().reduce_code(obj)


class ItemPacker:
    """Serializes the items of one map. Use it in one thread at a time.

    Args:
        blocks: Serializes the other items, and chooses the version of the function.
        is_passive: The program cannot modify an object between two items.
    """

    def __init__(self, blocks: BlockMaker, share: Share, *, is_passive: bool) -> None:
        self._pack_alone = blocks.pack
        self._include = blocks.include
        self._need = blocks.need
        self._share = share
        self._is_passive = is_passive
        self._compared_arrays: dict[int, Any] | None = {} if is_passive else None
        self._reset()
        self._uploads = 0
        self._latest_large: Memo = {}
        self._large_items = 0
        self._misses = self._pause = 0

    def _reset(self) -> None:
        """Forget the common values."""
        self._pickler = _Pickler()
        self._code: definitions.ReachedCode = frozenset()
        """What the blocks' version has for the pickles."""
        self._variables: Set[int] = frozenset()
        """The ids of the mutable objects that this code has in global variables."""
        self._repeated: list[_Repeated] = []

    def pack(self, item: Sequence[Any]) -> Any:
        """Return what `BlockMaker.pack` does."""
        if self._pause:
            self._pause -= 1
        else:
            try:
                if (arguments := self._arguments(item)) is not None:
                    self._misses = 0
                    return arguments
            except Exception:  # `pack_alone` takes the item, or reports the error
                self._misses += ITEMS_BEFORE_UPLOAD
            self._misses += 1
            if self._misses > ITEMS_BEFORE_UPLOAD:  # the next items are probably alike
                self._pause = self._misses
        with using(own_files.unchanged, self._compared_arrays):
            return self._pack_alone(item)

    def _arguments(self, item: Sequence[Any]) -> bytes | None:
        if self._repeated and not self._is_passive and not all(e.contents.is_same() for e in self._repeated):
            self._reset()
        arguments, memos, pickler = b"", [], self._pickler
        for argument in item:
            if (value := dumps_small(argument)) is None:
                body = pickler.dumps_item(argument)
                if pickler.code:
                    self._include_code()
                if len(body) >= COMMON_BYTES and self._has_found_repeated():
                    return self._arguments(item)
                has_variables = self._variables and not self._variables.isdisjoint(pickler.memo.copy())
                if len(item) > 1 or self._repeated or has_variables:
                    memos.append(self._objects_in(body))
                value = delimited(_BODY, pickler.completed(body))
            arguments += delimited(_VALUES, value)
        if len(arguments) > MAX_ITEM_BYTES or may_refer(arguments) or (memos and self._share_objects(memos)):
            return None
        return arguments

    def _objects_in(self, body: bytes) -> Memo:
        """Return the objects in the latest pickle."""
        memo: dict[int, tuple[int, Any]] = self._pickler.memo.copy()
        for key in self._pickler.common:
            del memo[key]
        for each in self._repeated:
            if self._pickler.may_use(each.original, body):
                memo[id(each.original)] = 0, each.original
        return memo

    def _share_objects(self, memos: Sequence[Memo]) -> bool:
        """Return whether two of an item's pickles would each have a copy of one object."""
        elsewhere = [each.inner for each in self._repeated]
        elsewhere.append(self._variables)
        for memo in memos:
            for others in elsewhere:
                if any([has_state(memo[key][1]) for key in memo.keys() & others]):
                    return True
            elsewhere.append(memo.keys())
        return False

    # --- common values ---

    def _include_code(self) -> None:
        """Give the blocks a version for the latest pickle. Raises ValueError if that is not possible."""
        code = definitions.needed_for(self._pickler.code)
        self._pickler.code.clear()
        if not code <= self._code:
            try:
                if not self._include(code):
                    raise ValueError("the item needs a version of its own")
            except Exception:
                self._reset()  # the pickler would not meet its common values again
                raise
            self._code |= code
            self._variables = definitions.objects_used_by(filter(definitions.is_definition, self._code))

    def _upload(self, value: Any) -> bytes:
        """Upload a value, and return the opcodes that push it; b"" if it has to stay in the items."""
        if self._uploads >= MAX_UPLOADS:
            return b""
        self._uploads += 1
        shared = self._share(value)
        return shared.opcodes() if shared and self._need({shared.key: shared.hold}) else b""

    def _has_found_repeated(self) -> bool:
        """Look for an object that the latest pickle has in common with the large one before it."""
        self._large_items += 1
        is_due = self._large_items >= ITEMS_BEFORE_UPLOAD and self._large_items.bit_count() == 1
        is_next = (self._large_items + 1).bit_count() == 1
        before, self._latest_large = self._latest_large, self._pickler.memo.copy() if is_next else {}
        if not is_due or self._uploads >= MAX_UPLOADS:
            return False
        memo = self._pickler.memo.copy()
        common = sorted(memo[key] for key in (memo.keys() & before.keys()) - self._pickler.common.keys())
        objects = [obj for _, obj in common if _may_be_large(obj)]
        # A pickler notes most objects before their parts, and a tuple after them.
        candidates = {id(each): each for each in (*objects[:CANDIDATES], *objects[-CANDIDATES:])}
        sizes = [(len(self._pickler.dumps_item(each)), key) for key, each in candidates.items()]
        size, key = max(sizes, default=(0, 0))
        if size >= COMMON_BYTES // 2:
            self._add_repeated(candidates[key])
        return True  # the pickler's memo has changed in any case

    def _add_repeated(self, original: Any) -> None:
        inner = self._objects_in(self._pickler.dumps_item(original))
        if self._share_objects([inner]) or any(id(each.original) in inner for each in self._repeated):
            return
        if _is_flat(original):  # a shallow copy takes a twentieth of the time of unpickling
            copy = pickling.global_opcode("builtins", f"{type(original).__name__}.copy")
            shared = self._upload(original)
            opcodes = copy + shared + pickle.TUPLE1 + pickle.REDUCE
        else:
            with using(arrays.in_arguments, True), using(definitions.may_name, True):
                shared = self._upload(pickling.dumps(original, 5, by_name=True))
            opcodes = _loading(shared)
        if shared:
            parts = {key for key, (_, obj) in inner.items() if obj is not original and has_state(obj)}
            self._repeated.append(_Repeated(original, Contents([original]), parts))
            self._pickler.set_common(original, opcodes)
            self._large_items = 0


def _loading(shared: bytes) -> bytes:
    """Return the opcodes that push the object in an uploaded pickle."""
    return _LOAD + shared + pickle.TUPLE1 + pickle.REDUCE


def _may_be_large(obj: Any) -> bool:
    if type(obj) in (str, bytes):
        return len(obj) >= COMMON_BYTES // 2
    return type(obj) not in CONSTANTS and not is_code(obj)


def _is_flat(obj: Any) -> bool:
    if type(obj) not in (dict, list, set):
        return False
    return CONSTANTS.issuperset(map(type, [*obj, *obj.values()] if type(obj) is dict else obj))
