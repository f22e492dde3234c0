"""Converts arguments and results between Python objects and the wire's `Value` messages.

Reading a value unpickles it, and a pickle can run any code. So only executors and clients may read values,
not the actors of the control plane.
"""

from __future__ import annotations

import base64
import contextlib
import dataclasses
import functools
import io
import json
import pickle
import pickletools
import re
from collections.abc import Callable, Iterator, Sequence
from traceback import walk_tb
from typing import TYPE_CHECKING, Any, Final

from ray_sched.blobs import own_files, shared_files
from ray_sched.errors import BadMessageError, OtherPythonError, RefusedError
from ray_sched.serialization import pickling, stored_form, unpickling
from ray_sched.serialization.arrow_arrays import read_array
from ray_sched.serialization.json_arrays import is_missing, is_pandas, rows_of
from ray_sched.serialization.numpy_pickles import for_numpy_1
from ray_sched.serialization.reference import (
    CloudburstReference as CloudburstReference,  # pickles of references need it
)
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.codec import cloudburst_error, delimited, parse, varint

if TYPE_CHECKING:
    from pydantic_core import SchemaSerializer

MAX_ERROR_BYTES: Final = 1_000_000
"""Larger values are not checked for errors."""
MAX_TEXT: Final = MAX_ERROR_BYTES // 10
"""The most characters of an error's text that are sent."""
PROTOCOL: Final = 4
"""The highest pickle protocol that all Cloudburst programs can read. Those on Python 3.8 or later write 5."""
ANY_BYTES: Final = "application/octet-stream"
_MEDIA_TYPES: Final = {
    b"\x89PNG\r\n\x1a\n": "image/png",
    b"\xff\xd8\xff": "image/jpeg",
    b"GIF87a": "image/gif",
    b"GIF89a": "image/gif",
    b"%PDF-": "application/pdf",
}
MEDIA_TYPES_OF_BYTES: Final = (ANY_BYTES, *dict.fromkeys(_MEDIA_TYPES.values()))
_STRINGS_AND_BYTES = frozenset(
    {"SHORT_BINUNICODE", "BINUNICODE", "BINUNICODE8", "SHORT_BINBYTES", "BINBYTES", "BINBYTES8"}
)
_BODY_TAG: Final = delimited(cb.Value.BODY_FIELD_NUMBER, b"")[:1]
_BODY_HEAD: Final = re.compile(re.escape(_BODY_TAG) + rb"[\x80-\xff]{0,9}[\x00-\x7f]|")
"""The tag and the length with which the body of a serialized `Value` starts; otherwise nothing."""
_WITHOUT_EFFECT = frozenset({"PROTO", "FRAME", "MEMOIZE", "BINPUT", "LONG_BINPUT"})


def error_in(value: cb.Value) -> RefusedError | None:
    """Return the exception that a result stands for, or None. Does not unpickle the value."""
    body = value.body
    if value.type != cb.DEFAULT or len(body) > MAX_ERROR_BYTES or b"ERROR" not in body[:32]:
        return None
    pair = _pair_in(body)
    return cloudburst_error(*pair) if pair is not None else None


def may_be_error(result: bytes) -> bool:
    """Return False if a serialized `Value` is certainly no error value."""
    return result.find(b"ERROR", 0, 64) >= 0


def _pair_in(body: bytes) -> tuple[str, bytes] | None:
    """Return the (text, bytes) pair in a pickle; None if the pickle contains anything else."""
    stack: list[Any] = []
    with contextlib.suppress(ValueError, Warning):  # not a pickle, or not a pair
        for opcode, argument, _ in pickletools.genops(body):
            name = opcode.name
            if name in _STRINGS_AND_BYTES:
                stack.append(argument)
            elif name == "TUPLE2":
                text, raw = stack
                return (text, raw) if isinstance(text, str) and isinstance(raw, bytes) else None
            elif name not in _WITHOUT_EFFECT:
                return None
    return None


NUMBERS = frozenset((int, float, bool, type(None)))
_PLAIN = NUMBERS | {bytes}
_IN_PLAIN = _PLAIN | {str}
_CONTAINERS = (list, tuple, dict)
_MAX_CHECKED = 100
"""Longer containers are not checked: pickling them takes long in any case."""


def to_value(obj: Any, *, by_name: bool = False) -> cb.Value:
    """Return an object as a message: text as STRING, everything else pickled.

    With `by_name`, the reader has the program's modules (see `pickling`). Raises what pickling the object
    raises.
    """
    if type(obj) is str:
        try:
            return cb.Value(body=obj.encode(), type=cb.STRING)
        except UnicodeEncodeError:  # lone surrogates have no UTF-8, but a pickle
            pass
    # For these objects both write the same bytes, but cloudpickle takes ten times as long.
    if _is_plain(obj) or type(obj) is CloudburstReference:
        return cb.Value(body=pickle.dumps(obj, protocol=PROTOCOL), type=cb.DEFAULT)
    return cb.Value(body=pickling.dumps(obj, PROTOCOL, by_name=by_name), type=cb.DEFAULT)


def may_be_large(obj: Any) -> bool:
    """Return whether the object may be large enough for shared memory."""
    if type(obj) in (str, bytes):
        return len(obj) >= shared_files.LARGE_BYTES
    size = getattr(obj, "nbytes", None)  # of an array
    if isinstance(size, int):
        return size >= shared_files.LARGE_BYTES
    if type(obj) in _CONTAINERS and _is_plain(obj):
        items = (*obj, *obj.values()) if type(obj) is dict else obj
        return sum([len(item) for item in items if type(item) in (str, bytes)]) >= shared_files.LARGE_BYTES
    return type(obj) is not CloudburstReference and not _is_plain(obj)


def _is_plain(obj: Any) -> bool:
    kind = type(obj)
    if kind in _CONTAINERS and len(obj) <= _MAX_CHECKED:
        return _IN_PLAIN.issuperset(map(type, (*obj, *obj.values()) if kind is dict else obj))
    return kind in _PLAIN


def from_value(value: cb.Value) -> Any:
    """Return the object in a message. For a DEFAULT value that is not a pickle, return its bytes.

    Raises FileNotFoundError if the value is in shared memory of another machine, and BadMessageError if it
    cannot be read, for example because a module is missing here.
    """
    if not value.shared:
        body = value.body
    elif value.type == cb.DEFAULT:
        return from_content(own_files.content_in(value))
    else:
        body = own_files.body_in(value)
    if value.type == cb.DEFAULT:
        return _unpickle(body)
    if value.type == cb.STRING:
        try:
            return body.decode()
        except UnicodeDecodeError as error:
            raise BadMessageError(f"a STRING value is not UTF-8: {error}") from error
    if value.type == cb.NUMPY:
        return read_array(body)
    if value.type == cb.BYTES:
        return body
    if value.type == cb.FORM:
        fields = [
            each.body if each.type == cb.BYTES else each.body.decode()
            for each in parse(cb.Arguments, body).values
        ]
        return fields[0] if len(fields) == 1 else fields
    if value.type == cb.JSON:
        try:
            return json.loads(body)
        except ValueError as error:
            raise BadMessageError(f"a JSON value cannot be parsed: {error}") from error
    raise BadMessageError(f"a value has the unknown type {value.type}: send DEFAULT or STRING")


def value_in(content: shared_files.Content) -> bytes | None:
    """Return the serialized `Value` in the file of an HTTP call's result; None if a file has a pickle."""
    body = content.parts[0]
    return None if bytes(body[:1]) == pickle.PROTO else bytes(body)  # no `Value` begins like that


def from_content(content: shared_files.Content) -> Any:
    """Return the object in a file. Raises BadMessageError, as `from_value` does."""
    if (value := value_in(content)) is not None:
        return loads(value)
    try:
        return content.load()
    except Exception as error:
        raise _not_loaded(error) from error


def stored_parts(value: bytes) -> list[memoryview]:
    """Split a stored value into the two parts of its file. The second is aligned, and starts with a body."""
    head = _BODY_HEAD.match(value)
    assert head is not None
    return [memoryview(value)[: head.end()], memoryview(value)[head.end() :]]


def from_stored_parts(parts: Sequence[memoryview]) -> Any:
    """Return the object in `stored_parts`. Its arrays use their memory. Raises as `from_value` does."""
    head, rest = parts
    size = sum((byte & 0x7F) << (7 * place) for place, byte in enumerate(head[1:]))
    if head and size <= len(rest):
        body, others = rest[:size], parse(cb.Value, bytes(rest[size:]))
        if others == cb.Value():
            return _unpickle(body, _load_in_place)
        if others == cb.Value(type=cb.NUMPY):
            return read_array(body)
    return loads(b"".join(parts))


def to_json_value(obj: Any) -> cb.Value:
    """Return an object as JSON. Bytes stay bytes, and images and plots become PNG files.

    NaN and infinite numbers become null, because JSON does not have them. Raises as `json_of` does.
    """
    if isinstance(obj, _BYTES_TYPES):
        return cb.Value(body=bytes(obj), type=cb.BYTES)
    image = getattr(obj, "_repr_png_", None)  # notebooks use this method, too
    if callable(image) and (body := image()) is not None:
        return cb.Value(body=body, type=cb.BYTES)
    if callable(save := getattr(obj, "savefig", None)):  # a figure of Matplotlib
        file = io.BytesIO()
        save(file, format="png")
        return cb.Value(body=file.getvalue(), type=cb.BYTES)
    text = json_of(obj)
    if "NaN" in text or "Infinity" in text:
        text = json.dumps(json.loads(text, parse_constant=lambda name: None))
    return cb.Value(body=text.encode(), type=cb.JSON)


def media_type_of(body: bytes) -> str:
    """Return the media type of bytes. Types that a browser could run are never guessed."""
    return next((kind for start, kind in _MEDIA_TYPES.items() if body.startswith(start)), ANY_BYTES)


def data_url_of(body: bytes) -> bytes:
    """Return bytes as the text that stands for them within JSON."""
    return b"data:%s;base64,%s" % (media_type_of(body).encode(), base64.b64encode(body))


def is_sent_as_bytes(obj: Any) -> bool:
    """Return whether `to_json_value` takes an object for bytes or an image."""
    return isinstance(obj, _BYTES_TYPES) or hasattr(obj, "_repr_png_") or hasattr(obj, "savefig")


def json_of(obj: Any) -> str:
    """Return an object as JSON. Raises TypeError unless pydantic or `plain_of` knows all of its parts."""
    try:
        return _ENCODER.encode(obj)
    except TypeError as error:
        if not str(error).startswith("keys must be"):  # pydantic knows further ones, such as dates
            raise
        return _ENCODER.encode(_by_pydantic(obj))


def plain_of(obj: Any) -> Any:
    """Return a list or a number for an array, its item, or a data frame. Raises TypeError."""
    if is_pandas(obj):
        return rows_of(obj)
    if is_missing(obj):
        return None
    if not hasattr(obj, "tolist"):
        raise TypeError(f"a {type(obj).__name__} cannot be converted to JSON: return plain values")
    is_time = getattr(getattr(obj, "dtype", None), "kind", "") in ("M", "m")  # or it loses its unit
    return _without_nat(obj.astype(str).tolist()) if is_time else obj.tolist()


def _without_nat(times: Any) -> Any:
    if isinstance(times, list):
        return [_without_nat(each) for each in times]
    return None if times == "NaT" else times


def _encodable(obj: Any) -> Any:
    if is_missing(obj):  # pydantic takes `NaT` for a date
        return None
    if hasattr(obj, "tolist") or isinstance(obj, Iterator):  # pydantic would read an endless one
        return plain_of(obj)
    if isinstance(obj, (set, frozenset)):
        with contextlib.suppress(TypeError):
            return sorted(obj)
    # In Python's form, the sets in a dataclass come back here.
    is_record = dataclasses.is_dataclass(obj) and not isinstance(obj, type)
    return _by_pydantic(obj, "python" if is_record else "json")


def _by_pydantic(obj: Any, mode: str = "json") -> Any:
    return _any_serializer().to_python(obj, mode=mode, by_alias=True, fallback=plain_of)


@functools.cache
def _any_serializer() -> SchemaSerializer:
    from pydantic_core import SchemaSerializer  # calls from Python do not load it

    return SchemaSerializer({"type": "any"})


_BYTES_TYPES: Final = (bytes, bytearray, memoryview)
_AS_JSON: Final = cb.Value(type=cb.JSON).SerializeToString()
_ENCODER: Final = json.JSONEncoder(default=_encodable)


def dumps(obj: Any, *, by_name: bool = False) -> bytes:
    """Return an object as a serialized `Value`, as the key-value store has it. See `to_value`."""
    if _is_plain(obj):  # this saves the message
        return delimited(cb.Value.BODY_FIELD_NUMBER, pickle.dumps(obj, protocol=PROTOCOL))
    return to_value(obj, by_name=by_name).SerializeToString(deterministic=True)


def to_value_for_all(obj: Any) -> cb.Value:
    """Return an object as `to_value` does, for readers that may be Cloudburst programs with NumPy 1."""
    value = to_value(obj)
    if value.type == cb.DEFAULT and type(obj) not in _PLAIN:
        body = value.body
        if (renamed := for_numpy_1(body)) is not body:
            value.body = renamed
    return value


def pieces_for_all(obj: Any) -> list[memoryview]:
    """Return a serialized `Value` that all programs can read, in pieces. Large arrays are not copied.

    The first piece is the first of the `stored_parts`. Raises what pickling the object raises.
    """
    if type(obj) in (str, CloudburstReference):
        return stored_parts(dumps(obj))
    pieces = [memoryview(pickle.dumps(obj, PROTOCOL))] if _is_plain(obj) else stored_form.pickle_pieces(obj)
    return [memoryview(_BODY_TAG + varint(sum(map(len, pieces)))), *pieces]


def dumps_for_all(obj: Any) -> bytes:
    """Return the joined `pieces_for_all`."""
    return dumps(obj) if _is_plain(obj) else b"".join(pieces_for_all(obj))


def dumps_small(obj: Any, as_json: bool = False) -> bytes | None:
    """Serialize a number, a short text or short bytes, as `dumps` does. Return None for other objects."""
    kind = type(obj)
    if kind in NUMBERS and not as_json:
        return delimited(1, pickle.dumps(obj, PROTOCOL))
    if kind not in _IN_PLAIN or (kind in (str, bytes) and len(obj) > 1000):
        return None
    if as_json and kind is int:  # Python refuses to write very long numbers
        return None if obj.bit_length() > 64 else delimited(1, b"%d" % obj) + _AS_JSON
    if as_json:
        return to_json_value(obj).SerializeToString()
    return dumps(obj) if kind is str else delimited(1, pickle.dumps(obj, PROTOCOL))


def pickle_of_input(name: str) -> bytes:
    """Return a pickle that loads as the input of this name, as that of a `Placeholder` does."""
    text = name.encode()
    function = pickle.GLOBAL + b"ray_sched.runtime.placeholders\nresult_of\n"
    argument = pickle.BINUNICODE + len(text).to_bytes(4, "little") + text + pickle.TUPLE1
    return pickle.PROTO + bytes([PROTOCOL]) + function + argument + pickle.REDUCE + pickle.STOP


def loads(raw: bytes) -> Any:
    """Return the object in a serialized `Value`. Raises as `from_value` does."""
    return from_value(parse(cb.Value, raw))


def is_same(obj: Any, raw: bytes) -> bool:
    """Return whether an object equals the one in a serialized `Value`.

    The bytes of equal objects differ between versions of Python.
    """
    try:
        other = loads(raw)
    except BadMessageError:  # no function here can have made it
        return False
    if type(other) is not type(obj):
        return False
    with contextlib.suppress(Exception):  # lists of arrays cannot be compared like this
        if (other == obj) is True:
            return True
    return dumps(other) == dumps(obj)


def forms_of(obj: Any) -> list[bytes]:
    """Return an object as the different versions of ray_sched and Cloudburst serialize it.

    Cloudburst executors compare these bytes. Raises what pickling the object raises.
    """
    return [*dict.fromkeys((dumps(obj), dumps_as_cloudburst(obj)))]


def dumps_as_cloudburst(obj: Any) -> bytes:
    """Serialize an object into the bytes that Cloudburst programs write on Python 3.8 or later.

    They pickle with protocol 5, and do not pickle bytes. Raises what pickling the object raises.
    """
    if type(obj) is str:
        return dumps(obj)
    if type(obj) is bytes:
        return cb.Value(body=obj).SerializeToString()
    body = pickling.dumps(obj, 5)
    if b"numpy._core.numeric" in body:  # NumPy 2 warns of its old name, which protocol 4 does not need
        return dumps_for_all(obj)
    return cb.Value(body=for_numpy_1(body)).SerializeToString()


def error_value(text: str, code: cb.CloudburstError) -> tuple[str, bytes]:
    """Return Cloudburst's result for a failed call: 'ERROR: <text>' and a GenericResponse."""
    return f"ERROR: {sendable(text)}", cb.GenericResponse(success=False, error=code).SerializeToString()


def sendable(text: str) -> str:
    """Return an error's text as messages can carry it: not too long, and with lone surrogates escaped."""
    text = str.encode(text, errors="backslashreplace").decode()
    return text if len(text) <= MAX_TEXT else f"{text[: MAX_TEXT - 4]} ..."


def failure(
    text: str,
    code: cb.CloudburstError = cb.EXECUTION_ERROR,
    *,
    cause: cb.RemoteError.Cause = cb.RemoteError.RAISED,
    pickled: bytes = b"",
    traceback: str = "",
    function: str = "",
) -> bytes:
    """Return a serialized error value. Native clients use the additional fields to raise the exception."""
    value = to_value(error_value(text, code))
    value.error.CopyFrom(
        cb.RemoteError(
            cause=cause, pickled=pickled, traceback=sendable(traceback), function=sendable(function)
        )
    )
    return value.SerializeToString(deterministic=True)


def as_error(obj: Any) -> RefusedError | None:
    """Return the exception that an `error_value` stands for; None for any other object."""
    if not (type(obj) is tuple and len(obj) == 2 and isinstance(obj[0], str) and isinstance(obj[1], bytes)):
        return None
    return cloudburst_error(*obj)


def stored_value(body: bytes) -> cb.Value:
    """Parse a stored function. It is a serialized `Value`, or a bare pickle from a Cloudburst client.

    Raises BadMessageError.
    """
    # A pickle starts with 0x80, and a serialized `Value` never does.
    return cb.Value(named=body) if body[:1] == b"\x80" else parse(cb.Value, body)


def _unpickle(body: bytes | memoryview, load: Callable[[Any], Any] = unpickling.load) -> Any:
    try:
        return load(body)
    except Exception as error:
        body = bytes(body)
        # Cloudburst programs send bytes as they are. Only a real pickle has this start and this end.
        if body[:1] != b"\x80" or body[-1:] != b".":
            return body
        if isinstance(error, (pickle.UnpicklingError, EOFError)) and not _runs_code(body):
            return body
        raise _not_loaded(error) from error


def _load_in_place(body: memoryview) -> Any:
    has_buffers = not body.readonly and stored_form.has_buffers(body)
    return stored_form.load(body) if has_buffers else unpickling.load(body)


def _runs_code(body: bytes) -> bool:
    """Return whether the bytes are a complete pickle that names a class or function.

    Loading such a pickle may raise any exception.
    """
    try:
        names = {opcode.name for opcode, _, _ in pickletools.genops(body)}
    except (ValueError, Warning):
        return False
    return not names.isdisjoint(("GLOBAL", "STACK_GLOBAL"))


def manager_hint(error: BaseException) -> str:
    """Return the advice for an error of unpickling if a `multiprocessing.Manager` has caused it, else ""."""
    modules = {frame.f_globals.get("__name__") for frame, _ in walk_tb(error.__traceback__)}
    if "multiprocessing.managers" not in modules:
        return ""
    return (
        "; the queues and other proxies of a multiprocessing.Manager work only in its program's child "
        "processes: use client.counter, client.dict or client.set, or yield items and read them with stream()"
    )


def _not_loaded(error: Exception) -> BadMessageError:
    if isinstance(error, OtherPythonError):
        return OtherPythonError(*error.args)
    hint = manager_hint(error)
    if isinstance(error, ModuleNotFoundError):
        hint = (
            "; make the module importable here (PYTHONPATH where the executors are started), or have "
            "it pickled by value (cloudpickle.register_pickle_by_value)"
        )
    return BadMessageError(f"a value cannot be unpickled: {type(error).__name__}: {error}{hint}")


NOT_FOUND: Final = dumps(("ERROR", cb.GenericResponse(error=cb.FUNC_NOT_FOUND).SerializeToString()))
"""The result of a function that does not exist. Cloudburst sends it without a text."""
IS_FINAL: Final = cb.Value(error=cb.RemoteError(is_final=True)).SerializeToString()
"""Appended to an error value if the call may have run, at least in part. Its client must not repeat it."""


def remote_error(answer: bytes) -> cb.RemoteError:
    """Return the error in a serialized `Value`; an empty one if it has none."""
    try:
        return parse(cb.Value, answer).error
    except BadMessageError:
        return cb.RemoteError()
