"""The Ingress hands calls that may be lost to the Scheduler, which writes the error values."""

from __future__ import annotations

import queue
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import Future
from typing import Any, cast

import pytest

from ray_sched.cluster import names
from ray_sched.cluster.actor_client import ActorClient
from ray_sched.config import Config
from ray_sched.core.calls.destination import Destination
from ray_sched.core.calls.lost_calls import Check, OpenCalls, SuspectCall
from ray_sched.core.placement.executor import Address
from ray_sched.errors import NotRunningError, TimedOutError
from ray_sched.ingress.lost_call_errors import BATCH, LostCallChecks, settle
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.lattices import LWW, SetLattice
from ray_sched.kvs.server import KvsServer
from ray_sched.kvs.store import Store
from ray_sched.serialization.values import dumps, loads
from ray_sched.wire import cloudburst_pb2 as cb
from tests.waiting import WAIT_S

KVS_IP = "127.0.36.1"
CONFIG = Config().replace(**{"constants.answer_timeout_s": 0.05})
A, B = ("127.0.36.2", 0), ("127.0.36.2", 1)


def to(key: str, *, causal: bool = False) -> Destination:
    return Destination(key, "", key, causal, "base", False)


# --- the Ingress's side ---


class Scheduler:
    """Stands in for the client of the Scheduler actor."""

    def __init__(self, answer: list[SuspectCall] | Exception) -> None:
        self._answer = answer
        self.batches: list[list[SuspectCall]] = []

    def get(
        self, method: str, batch: Sequence[SuspectCall], known: frozenset[Address], *, timeout_s: float
    ) -> list[SuspectCall]:
        assert (method, known, timeout_s > 0) == ("settle_calls", {A}, True)
        self.batches.append(list(batch))
        if isinstance(self._answer, Exception):
            raise self._answer
        return self._answer


@pytest.mark.parametrize("runs", [True, False])
def test_the_scheduler_gets_the_calls_in_batches_and_returns_the_open_ones(runs: bool) -> None:
    still_open = SuspectCall((A,), to("open"))
    scheduler = Scheduler([still_open] if runs else NotRunningError("it is being restarted"))
    results: queue.Queue[tuple[bool, Sequence[SuspectCall]]] = queue.Queue()
    checks = LostCallChecks(
        CONFIG, cast(ActorClient, scheduler), lambda succeeded, calls: results.put((succeeded, calls))
    )
    suspects = tuple(SuspectCall((), to(f"{number}")) for number in range(2 * BATCH + 1))
    checks.start(Check(0.0, (), (), {}, {}, suspects, ()), [A])
    assert results.get(timeout=WAIT_S) == ((True, 3 * [still_open]) if runs else (False, ()))
    assert [len(batch) for batch in scheduler.batches] == ([BATCH, BATCH, 1] if runs else [BATCH])
    checks.close()


# --- the Scheduler's side ---


@pytest.fixture
def store() -> Store:
    return Store()


@pytest.fixture
def kvs(store: Store) -> Iterator[KvsClient]:
    server = KvsServer(KVS_IP, store)
    server.start()
    with KvsClient(KVS_IP, KVS_IP, timeout_s=WAIT_S) as client:
        yield client
    server.stop()


class Executor:
    """Stands in for an actor handle. It answers with its open calls, an error, or not at all."""

    def __init__(self, answer: OpenCalls | Exception | None) -> None:
        self._answer: Future[OpenCalls] = Future()
        if isinstance(answer, OpenCalls):
            self._answer.set_result(answer)
        elif answer is not None:
            self._answer.set_exception(answer)

    @property
    def open_calls(self) -> Executor:
        return self

    def remote(self) -> Executor:
        return self

    def future(self) -> Future[OpenCalls]:
        return self._answer


Executors = dict[tuple[str, Address], object]
"""By group and address."""


@pytest.fixture
def executors(monkeypatch: pytest.MonkeyPatch) -> Executors:
    executors: Executors = {}

    def find(group: str, role: str) -> object:
        for (its_group, address), executor in executors.items():
            if (group, role) == (its_group, names.executor_role(*address)):
                return executor
        raise NotRunningError(f"there is no {role}")

    monkeypatch.setattr(names, "find", find)
    monkeypatch.setattr(
        names, "executors", lambda: {names.executor_role(*address): group for group, address in executors}
    )
    return executors


GROUP = CONFIG.group_name


def settled(kvs: KvsClient, *calls: SuspectCall) -> list[SuspectCall]:
    return settle(CONFIG, kvs, calls, ())


def raw_at(kvs: KvsClient, key: str) -> bytes:
    lattice = kvs.get(key)
    assert lattice is not None
    return lattice.value if isinstance(lattice, LWW) else min(lattice.values)  # type: ignore[attr-defined,no-any-return]


def value_at(kvs: KvsClient, key: str) -> Any:
    return loads(raw_at(kvs, key))


@pytest.mark.parametrize("causal", [False, True])
def test_a_lost_call_gets_an_error_value(kvs: KvsClient, executors: Executors, causal: bool) -> None:
    ended = SuspectCall((A, B), to("key", causal=causal), reason="it ended")
    not_sent = SuspectCall((), to("other"), reason="none is known", code=cb.NO_RESOURCES)
    assert settled(kvs, ended, not_sent) == []
    for call in (ended, not_sent):
        text, response = value_at(kvs, call.to.key)
        assert text == f"ERROR: {call.reason}"
        assert cb.GenericResponse.FromString(response).error == call.code
        cause = cb.Value.FromString(raw_at(kvs, call.to.key)).error.cause
        assert (cause == cb.RemoteError.EXECUTOR_DIED) == (call is ended), "clients repeat it with `retries`"


def test_a_result_replaces_the_error_value_and_is_not_replaced(kvs: KvsClient, executors: Executors) -> None:
    kvs.put_bytes("before", dumps(1))
    settled(kvs, SuspectCall((A,), to("before")), SuspectCall((A,), to("after")))
    kvs.put_bytes("after", dumps(2))
    assert (value_at(kvs, "before"), value_at(kvs, "after")) == (1, 2)


def test_error_values_expire_but_results_do_not(
    kvs: KvsClient, store: Store, executors: Executors, monkeypatch: pytest.MonkeyPatch
) -> None:
    kvs.put_bytes("result", dumps(1))
    settled(kvs, SuspectCall((A,), to("result")), SuspectCall((A,), to("lost")))
    monkeypatch.setattr(store, "_clock", lambda: time.time() + CONFIG.kvs.result_ttl_s + 1.0)
    store.expire()
    assert store.keys() == ["result"]


@pytest.mark.parametrize("fails", [False, True])
def test_a_key_with_a_value_of_another_type_affects_no_other_call(
    kvs: KvsClient, executors: Executors, monkeypatch: pytest.MonkeyPatch, fails: bool
) -> None:
    a_set = SetLattice(frozenset({b"member"}))
    kvs.put("a set", a_set)
    calls = [SuspectCall((A,), to(key)) for key in ("a set", "key", "last")]
    if fails:
        put_future, unanswered = kvs.put_future, Future[None]()
        unanswered.set_exception(TimedOutError("the store does not answer"))
        monkeypatch.setattr(
            kvs, "put_future", lambda key, *args: unanswered if key == "key" else put_future(key, *args)
        )
        with pytest.raises(TimedOutError):
            settled(kvs, *calls)
    else:
        assert settled(kvs, *calls) == []
        assert "ERROR" in value_at(kvs, "key")[0]
    assert "ERROR" in value_at(kvs, "last")[0]
    assert kvs.get("a set") == a_set


WAITING = OpenCalls([], [("key", ("g", 0))])


@pytest.mark.parametrize(
    ("at_a", "at_b"),
    [
        (Executor(OpenCalls([], [], more=True)), Executor(OpenCalls([], []))),
        (Executor(WAITING), Executor(None)),
        (Executor(WAITING), Executor(RuntimeError("it ends"))),
        (Executor(WAITING), object()),
    ],
    ids=["has unread calls", "answers late", "is being restarted", "is of an older version"],
)
def test_a_call_is_open_while_an_executor_may_have_it(
    kvs: KvsClient, executors: Executors, at_a: object, at_b: object
) -> None:
    executors.update({(GROUP, A): at_a, (GROUP, B): at_b})
    call = SuspectCall((A, B), to("key"), False, (("g", 0),))
    assert settled(kvs, call) == [call._replace(waited_for=None)]
    assert kvs.get("key") is None


def test_executors_of_other_groups_are_asked_too(kvs: KvsClient, executors: Executors) -> None:
    executors["other", A] = Executor(OpenCalls(["key"], []))
    call = SuspectCall((A,), to("key"))
    assert settled(kvs, call) == [call]


def test_a_call_that_waits_for_a_foreign_executor_is_open_until_that_is_gone(
    kvs: KvsClient, executors: Executors
) -> None:
    executors[GROUP, A] = Executor(WAITING)
    call = SuspectCall((A, B), to("key"), False, (("g", 0),))
    assert settle(CONFIG, kvs, [call], {B}) == [call._replace(waited_for=None)]
    assert settle(CONFIG, kvs, [call], set()) == []
    assert "ERROR" in value_at(kvs, "key")[0]


@pytest.mark.parametrize("continued", [True, False])
def test_all_executors_are_asked_for_a_continued_call(
    kvs: KvsClient, executors: Executors, continued: bool
) -> None:
    executors.update({(GROUP, A): Executor(OpenCalls([], [])), (GROUP, B): Executor(OpenCalls(["key"], []))})
    call = SuspectCall((A,), to("key"), continued, ())
    assert len(settle(CONFIG, kvs, [call], {A, B})) == continued
