"""Calls that functions make: their depth, and lending capacity on the executor while a function waits.

A call from outside has depth 0. A call that a function makes is one deeper than the function's own call.
While a function waits for a result, its executor runs only deeper calls. So the deepest call always finds
an executor. A call from outside for which a function waits becomes deeper: see `core/limits/depths.py`.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Awaitable, Callable, Generator, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from contextvars import ContextVar
from dataclasses import dataclass, field, replace
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Final, Generic, NamedTuple, TypeVar

from ray_sched.core.calls.programs import program_of
from ray_sched.errors import BadMessageError, NotRunningError
from ray_sched.runtime.placeholders import using
from ray_sched.wire.curve import Keys

if TYPE_CHECKING:
    from ray_sched.blobs.reader import Ref
    from ray_sched.blobs.shared_files import Content

T = TypeVar("T")

POLLING_S: Final = 0.5
LENDING_S: Final = 0.1


class Home(NamedTuple):
    """The group to which this process belongs as an executor."""

    host: str
    local_ip: str
    kvs_routing_ports: int
    keys: Keys | None
    read: Callable[[str], Any] | None = None
    """Returns the value at a store key. Raises KeyMissingError."""
    open: Callable[[Ref], Content] | None = None
    """Returns a large value. Raises OSError."""
    others: Mapping[str, str] = MappingProxyType({})
    """The other schedulers that use this executor: their hosts, by the addresses of their sessions."""


home: Home | None = None
"""The group of this executor; None if this process is not an executor."""
release = ""
"""The kind of the app's release that this executor has loaded; "" if there is none."""
process_key = ""
"""In the process of a program on an executor: the key of that program, which its nested functions get."""
local_hosts: Final[list[str]] = []
"""The addresses of the local groups in this process, the latest last. Their executors do not set `home`."""
on_variable_read: Callable[[str], None] | None = None
"""On an executor: tells the program of the running function that an environment variable was read."""
on_warning: Callable[[str], None] | None = None
"""On an executor: sends a warning to the function's program."""


class OuterCall(NamedTuple):
    """The call whose function makes nested calls, and the address of its executor."""

    depth: int
    priority: int = 0
    ip: str = ""
    tid: int = 0
    releases: tuple[str, ...] = ()
    """The releases of apps in which the call and its own callers run, the innermost first."""


@dataclass(eq=False)
class Caller:
    """The context of a function that is running on this executor, and may make nested calls."""

    depth: int
    """The depth of its own call."""
    lend_capacity: Callable[..., AbstractContextManager[None]]
    """Returns a context in which the executor may run deeper calls; with the argument True, all calls."""
    library: Any = None
    """What functions from `Client.register` get as their first argument."""
    requests: Sequence[Any] = ()
    """The calls that it runs for now: one, or a batch."""
    report_work: Callable[[Sequence[Any], Any], None] | None = None
    """Reports the function's progress: see `Reports.work_done`."""
    is_async: bool = False
    """Whether it runs in the executor's event loop, beside other calls."""
    has_called: bool = field(default=False, init=False)
    """Whether it has made a call or asked for one, so that it may wait for calls."""
    open_waits: int = field(default=0, init=False)
    """How many tasks and threads of an async function wait for calls."""
    read_variables: frozenset[str] = field(default=frozenset(), init=False)
    """The environment variables that it has read, and that were reported to its program."""
    polled_at: float = field(default=math.inf, init=False)
    """When it first asked whether a pending call is done, or last lent capacity for one."""

    @property
    def program(self) -> str:
        """The id of the program that called it; "" if it has none.

        A batch of several programs has none: the calls that it makes must not end with one of them.
        """
        programs = {program_of(request.id) for request in self.requests}
        return programs.pop() if len(programs) == 1 else ""

    @contextmanager
    def counting_wait(self) -> Iterator[None]:
        self.open_waits += 1
        try:
            yield
        finally:
            self.open_waits -= 1


caller: ContextVar[Caller | None] = ContextVar("caller", default=None)
"""The function of this thread, or of this task of asyncio."""
_local_home: ContextVar[Home | None] = ContextVar("local_home", default=None)
"""The group of the local executor for which this thread works. `asyncio.to_thread` passes it on."""


class _ThreadState(threading.local):
    imports: bool = False
    """Whether this thread imports modules for a function."""
    initializes: bool = False
    """Whether it runs a program's initializer."""


_thread = _ThreadState()
_running: list[Caller] = []
"""The functions of all threads, the latest last. Threads that a function starts use the last one."""
setups: list[None] = []
"""Has an item for each `setup` that runs now, in any thread."""


def set_thread_home(of_executor: Home | None) -> None:
    _local_home.set(of_executor)


def thread_home() -> Home | None:
    """Return the group of this thread's executor, which may be a local one."""
    return _local_home.get() or home


def local_host() -> str:
    """Return the local group that this thread calls by default: its executor's, or the latest; else ""."""
    own = _local_home.get()
    return own.host if own else "".join(local_hosts[-1:])


def run(function: Caller, work: Callable[[], T]) -> T:
    """Do the work of a function in this thread."""
    before = caller.set(function)
    _running.append(function)
    try:
        return work()
    finally:
        caller.reset(before)
        _running.remove(function)


@contextmanager
def lending(function: Caller) -> Iterator[None]:
    """Let threads that a function starts make nested calls, while several calls run concurrently.

    It is unknown which call has started such a thread. So the thread gets no call's id, output or locks.
    """
    anonymous = replace(function, requests=())
    _running.insert(0, anonymous)
    try:
        yield
    finally:
        _running.remove(anonymous)


def disregard(requests: Sequence[Any]) -> None:
    """Make the function that runs these calls the last choice of `current` for user-started threads."""
    for function in _running.copy():
        if function.requests is requests:
            _running.remove(function)
            _running.insert(0, function)


def work_for_no_function() -> None:
    """Detach the current context from any running function: its calls and prints count as a program's."""
    caller.set(Caller(-1, nullcontext))


@contextmanager
def importing() -> Iterator[None]:
    """Refuse calls in this thread: they would wait for this executor, which imports the same modules."""
    _thread.imports = True
    try:
        yield
    finally:
        _thread.imports = False


@contextmanager
def setting_up() -> Iterator[None]:
    """Mark a `setup`. Its changes to the environment and the working directory outlast the call."""
    setups.append(None)
    try:
        yield
    finally:
        setups.pop()


@contextmanager
def initializing() -> Iterator[None]:
    """Mark a program's initializer. It counts as an import and as a `setup`."""
    _thread.initializes = True
    try:
        with importing(), setting_up():
            yield
    finally:
        _thread.initializes = False


def is_initializing() -> bool:
    return _thread.initializes


def is_importing() -> bool:
    return _thread.imports


def freeze() -> None:
    """Block the thread of a function for ever. Other threads no longer count as working for that function."""
    if (function := caller.get()) is not None and function in _running:
        _running.remove(function)
    threading.Event().wait()


def current() -> Caller | None:
    """Return the function for which this thread works."""
    if (function := caller.get()) is not None or not _running:
        return function
    if threading.current_thread() is threading.main_thread() and home is None:  # no function started it
        return None
    if local_hosts:  # the thread may as well be the program's, or an actor's
        return None
    latest = _running[-1:]  # another thread may have removed it
    return latest[0] if latest else None


def current_request() -> Any:
    """Return the request for which this thread works, or None. Of a batch, return the first one."""
    function = current()
    return function.requests[0] if function is not None and function.requests else None


def library() -> Any:
    """Return the executor's library, through which a function reads and writes the store.

    Its methods `put`, `counter`, `set` and `dict` work like those of `Client`. `get` returns None if the
    store key does not exist. Functions from `Client.register` receive the library as their first argument.

    Raises:
        NotRunningError: This code is not running on an executor.

    Example:
        ```python
        def visit(page: str) -> None:
            ray_sched.library().counter(page).add(1)
        ```
    """
    function = current()
    if function is None or function.library is None:
        raise NotRunningError(
            "library() works only inside functions that run on an executor: use a client here"
        )
    return function.library


def outer_call() -> OuterCall | None:
    """Return what the calls of this thread inherit. Raises BadMessageError while modules are imported."""
    if _thread.imports:
        if _thread.initializes:
            raise BadMessageError(
                "an initializer cannot call remote functions: use `setup`, or a cached function"
            )
        raise BadMessageError(
            "a module calls remote functions when executors import it: put these calls under "
            'if __name__ == "__main__":'
        )
    function = current()
    if function is None:
        return None
    function.has_called = True
    own = (release,) if release else ()
    if function.library is None or not function.requests:
        return OuterCall(function.depth, releases=own)
    priority = max([request.header.priority for request in function.requests])
    releases = tuple(dict.fromkeys([*own, *function.requests[0].header.fields.outer.releases]))
    library = function.library
    return OuterCall(function.depth, priority, library.executor_ip, library.executor_tid, releases)


def depth_of_calls() -> int:
    """Return the depth of calls that this thread makes. Raises as `outer_call` does."""
    outer = outer_call()
    return 0 if outer is None else outer.depth + 1


def program_of_calls() -> str:
    """Return the id of the program to which calls of this thread belong; "" if that is this process."""
    function = current()
    return "" if function is None else function.program


def foreign_sender() -> str:
    """Return the host of the scheduler that has sent this thread's call; "" if it is the executor's own.

    A Cloudburst scheduler does not name itself, and counts as the own one.
    """
    function = current()
    session = function.requests[0].owner if function is not None and function.requests else None
    return "" if home is None or session is None else home.others.get(session.address, "")


def held_locks() -> dict[str, tuple[str, bool]]:
    """Return the locks of this thread's calls, and of the calls that have made them and may wait for them.

    Each lock comes with the id of its call, and with whether that call belongs to this thread.
    """
    if (function := current()) is None:
        return {}
    locks = {}
    for request in function.requests:
        locks.update({lock: (id, False) for lock, id in request.header.fields.outer_locks.items()})
    for request in function.requests:
        if lock := request.header.options.lock:
            locks[lock] = request.id, True
    return locks


_NOTHING_TO_LEND = nullcontext()


def waiting() -> AbstractContextManager[None]:
    """Return a context in which this thread waits for the result of a call."""
    function = current()
    return _NOTHING_TO_LEND if function is None else function.lend_capacity()


def keeping_executor() -> AbstractContextManager[None]:
    """Return a context in which waiting lends no capacity. Use it to wait for the group, not for a call."""
    function = current()
    if function is None:
        return _NOTHING_TO_LEND
    return using(caller, replace(function, lend_capacity=nullcontext))


def waiting_for_reader() -> AbstractContextManager[None]:
    """Return a context in which a generator waits for its reader, who may wait for a call of any depth."""
    function = current()
    return _NOTHING_TO_LEND if function is None else function.lend_capacity(True)


def polling_wait_s() -> float:
    """Return how long `Future.done` has to wait in this thread.

    A function that polls lends capacity for `LENDING_S` after each `POLLING_S`: the call may find no other
    executor.
    """
    if (function := current()) is None or function.is_async:
        return 0.0
    now = time.monotonic()
    if now - function.polled_at < POLLING_S:
        function.polled_at = min(function.polled_at, now)
        return 0.0
    function.polled_at = now
    return LENDING_S


_awaiting: set[ExitStack] = set()
"""The open waits. Garbage collection must not end them: it may run with the executor's lock held."""


class Awaited(Generic[T]):
    """Wraps an awaitable that depends on a call.

    If a synchronous function awaits it in its own event loop, the executor may run deeper calls meanwhile.
    """

    def __init__(self, work: Awaitable[T]) -> None:
        self._work = work

    def __await__(self) -> Generator[Any, None, T]:
        function = current()
        if function is None or function.is_async:
            with nullcontext() if function is None else function.counting_wait():
                return (yield from self._work.__await__())
        with ExitStack() as lent:
            lent.enter_context(function.lend_capacity())
            _awaiting.add(lent)
            try:
                return (yield from self._work.__await__())
            except GeneratorExit:  # the loop was dropped
                threading.Thread(target=lent.pop_all().close, daemon=True).start()
                raise
            finally:
                _awaiting.remove(lent)
