"""A cluster of fake Cloudburst programs and of groups in this process, and clients that check each result."""

from __future__ import annotations

import itertools
import threading
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any, Final, NamedTuple

import cloudpickle

from ray_sched.cluster import names
from ray_sched.executor.executor_server import ExecutorServer
from ray_sched.wire import ports
from tests.addresses import new_address
from tests.cloudburst.programs import PERIOD_S, Anna, Executor, Scheduler, loaded, value_of
from tests.members.groups import Member
from tests.waiting import eventually
from tests.wire.fakes import AnnaClient, FakeManagement, LegacyClient, Mailbox, Pusher
from tests.wire.fakes import messages as m

QUICK: Final = {
    "gossip.period_s": PERIOD_S,
    "constants.status_period_s": PERIOD_S,
    "constants.heartbeat_s": 0.1,
}
FIRST, LAST, ONE_SHOT = "add", "double", "negate"
DAG: Final = "chain"


def _functions() -> dict[str, Callable[..., int]]:
    """Return functions that are pickled by value. They keep state, so they run only where they are pinned."""

    def add(library: Any, x: int, seconds: float = 0.0) -> int:
        __import__("time").sleep(seconds)
        return x + 1

    def double(library: Any, seconds: float, x: int) -> int:
        __import__("time").sleep(seconds)
        return 2 * x

    return {FIRST: add, LAST: double, ONE_SHOT: lambda library, x: -x}


class Accepted(NamedTuple):
    key: str
    expected: int


class Cluster(ExitStack):
    """Anna and a management node. Tests add the other programs."""

    def __init__(self, folder: Path) -> None:
        super().__init__()
        self._folder = folder
        self.pusher = self.enter_context(closing(Pusher()))
        self.routing = new_address()
        self.anna = self.enter_context(closing(Anna(self.routing, self.pusher)))
        self.management = self.enter_context(closing(FakeManagement(new_address())))
        self._pin_answers = self.enter_context(
            Mailbox({"pin": ports.tcp(self.management.ip, ports.PIN_ACCEPT)})
        )
        self._numbers = itertools.count()

    # --- programs ---

    def group(self, host: str, **settings: Any) -> Member:
        """Start a group with this cluster's Anna and management node, unless the settings name others."""
        settings = {"kvs.host": self.routing, "mgmt": self.management.ip, **QUICK, **settings}
        return self.enter_context(Member(host, self._folder / str(next(self._numbers)), **settings))

    def native_executors(self, group: Member, count: int) -> list[ExecutorServer]:
        servers = [ExecutorServer(group.config, tid) for tid in range(count)]
        for server in servers:
            server.start()
            group.callback(server.stop)
        return servers

    def old_scheduler(self, ip: str) -> Scheduler:
        scheduler = Scheduler(ip, self.routing, self.anna, lambda: self.management.schedulers)
        return self.enter_context(closing(scheduler))

    def old_executors(self, count: int, *schedulers: str, ip: str = "") -> list[Executor]:
        ip = ip or new_address()
        executors = [Executor(ip, tid, schedulers, self.management.ip, self.anna) for tid in range(count)]
        return [self.enter_context(closing(executor)) for executor in executors]

    def await_executors(self, group: Member, executors: Sequence[Executor | ExecutorServer]) -> None:
        addresses = [(each.ip, each.tid) for each in executors]
        eventually(lambda: not group.actors[names.POLICY].unknown(addresses), "the executors are known")

    # --- what the management node does ---

    def depart(self, executor: Executor) -> None:
        self.management.tell_to_depart(executor.ip, executor.tid, self.pusher)

    def unpin(self, executor: Executor, function: str) -> None:
        self.pusher.push(executor.address("unpin"), function.encode())

    def replicate(self, executor: Executor, function: str) -> None:
        pin = m.PinFunction(name=function, response_address=self.management.ip)
        self.pusher.push(executor.address("pin"), pin.SerializeToString())

    # --- what clients do ---

    def client(self, host: str) -> LegacyClient:
        return self.enter_context(LegacyClient(host))

    def register(self, client: LegacyClient) -> None:
        for name, function in _functions().items():
            body = m.Value(body=cloudpickle.dumps(function)).SerializeToString()
            assert client.create_function(name, body).success

    def outcomes(self, calls: Sequence[Accepted]) -> list[list[Any]]:
        """Return all values that Anna has had for each call."""
        return [[loaded(m.Value.FromString(each)) for each in self.anna.history[call.key]] for call in calls]

    def assert_only_results(self, calls: Sequence[Accepted]) -> None:
        """Wait until the calls have their results. They must not have had another value before."""
        expected = [[call.expected] for call in calls]
        eventually(lambda: all(self.outcomes(calls)), "the calls end", details=lambda: self.outcomes(calls))
        assert [[*dict.fromkeys(values)] for values in self.outcomes(calls)] == expected, self.outcomes(calls)


def create_dag(client: LegacyClient) -> m.GenericResponse:
    return client.create_dag(DAG, [FIRST, LAST], [(FIRST, LAST)])


def call_dag(client: LegacyClient, x: int, first_s: float = 0.0, last_s: float = 0.0) -> Accepted | None:
    """Call the DAG, whose functions take these times. Return None if the call is refused."""
    reply = client.call_dag(DAG, {FIRST: [value_of(x), value_of(first_s)], LAST: [value_of(last_s)]})
    return Accepted(reply.response_id, 2 * (x + 1)) if reply.success else None


def call_one_shot(client: LegacyClient, x: int) -> Accepted | None:
    reply = client.call(ONE_SHOT, [value_of(x)])
    return Accepted(reply.response_id, -x) if reply.success else None


def holder(executors: Sequence[Executor], function: str) -> Executor:
    return next(each for each in executors if function in each.functions)


def pins_of(group: Member) -> set[str]:
    """Return the functions that a group has pinned itself."""
    executors = group.actors[names.POLICY].status()["executors"]
    return {pin.partition("/")[2] for each in executors for pin in each["pinned_for"]}


class CheckingClient:
    """A thread that calls the DAG and the one-shot function, and reads each result from the store.

    It connects again when `host` changes.
    """

    def __init__(self, host: str) -> None:
        self.host = host
        self.connected_to = ""
        self.right = self.refused = 0
        self.wrong: list[object] = []
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def move_to(self, host: str) -> None:
        self.host = host
        eventually(lambda: self.connected_to == host or self.wrong, "the client has moved")

    def await_calls(self, count: int = 10) -> None:
        wanted = self.right + count
        eventually(lambda: self.right >= wanted or self.wrong, "calls get results")
        assert (self.wrong, self.refused) == ([], 0)

    def close(self) -> None:
        self._stopping.set()
        self._thread.join()

    def _run(self) -> None:
        try:
            while not self._stopping.is_set():
                self._call_at(self.host)
        except Exception as error:
            self.wrong.append(error)

    def _call_at(self, host: str) -> None:
        with (
            LegacyClient(host) as client,
            closing(Pusher()) as pusher,
            closing(AnnaClient(client.connect(), new_address(), pusher)) as store,
        ):
            self.connected_to = host
            while self.host == host and not self._stopping.is_set():
                for call in call_dag(client, self.right, 0.02, 0.02), call_one_shot(client, self.right):
                    if call is None:
                        self.refused += 1
                    elif (got := loaded(m.Value.FromString(store.wait_for_lww(call.key)))) == call.expected:
                        self.right += 1
                    else:
                        self.wrong.append(got)
