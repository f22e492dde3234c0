"""The programs that are fuzzed, with their real sockets, and how to check that they still serve."""

from __future__ import annotations

import itertools
import logging
import queue
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any, Final

import pytest
import zmq
from ray.exceptions import ActorDiedError

from ray_sched.client.transport.connection import Connection
from ray_sched.cluster import local_mode, names
from ray_sched.config import Config
from ray_sched.errors import RaySchedError
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.server import KvsServer
from ray_sched.kvs.store import Store
from ray_sched.serialization.values import dumps
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import ports
from tests.actors.in_process import group
from tests.addresses import module_addresses
from tests.core.checks import check_pins, check_table
from tests.executor.bench import Bench
from tests.fuzz.inputs import NOWHERE, SESSION
from tests.waiting import WAIT_S, eventually
from tests.wire.fakes import FakeExecutor, FakeManagement, FakePeer, LegacyClient, Pusher

WAIT_MS: Final = 20_000
EXECUTOR, PEER, MANAGEMENT = module_addresses(__name__, 3)


class Target:
    ports: Sequence[int] = ()
    examples = 50
    """How many inputs are sent before the time is checked."""
    corpus: str
    """The file with the inputs that failed."""

    def __init__(self, ip: str) -> None:
        self.ip = ip
        self.stack = ExitStack()
        self._context: zmq.Context[zmq.Socket[bytes]] = self.stack.enter_context(zmq.Context())
        self._sockets: dict[str, zmq.Socket[bytes]] = {}
        self.errors: list[str] = []
        """What was logged as an error. Mistakes of peers are warnings at most."""
        handler = logging.Handler(logging.ERROR)
        handler.emit = lambda record: self.errors.append(logging.Formatter().format(record)[-3000:])
        handler.addFilter(lambda record: record.name != "ray_sched.jobs")  # a job may fail
        for name in ("ray_sched", "concurrent.futures"):  # the latter logs callbacks that fail
            logging.getLogger(name).addHandler(handler)
            self.stack.callback(logging.getLogger(name).removeHandler, handler)

    def send(self, port: int, frames: list[bytes]) -> None:
        self.socket(zmq.PUSH, port).send_multipart(frames)

    def socket(self, kind: int, port: int) -> zmq.Socket[bytes]:
        address = ports.tcp(self.ip, port)
        if address not in self._sockets:
            socket = self._sockets[address] = self._context.socket(kind)
            socket.linger = 0
            socket.rcvtimeo = socket.sndtimeo = WAIT_MS
            socket.connect(address)
        return self._sockets[address]

    def check(self) -> None:
        """Raise AssertionError unless the target still serves."""
        raise NotImplementedError

    def restart(self) -> None:
        """Forget the errors of an input that failed."""
        self.errors.clear()

    def close(self) -> None:
        while self._sockets:
            self._sockets.popitem()[1].close()
        self.stack.close()


class Group(Target):
    """A whole group in this process, with a fake GPU executor and a fake peer."""

    ports = (*ports.REQUEST_PORTS, *ports.PUSH_PORTS, ports.KVS_ROUTING, ports.KVS_STORAGE)
    examples = 5
    corpus = "group"
    mgmt = ""

    def __init__(self, ip: str, folder: Path) -> None:
        super().__init__(ip)
        if self.mgmt:
            self.stack.enter_context(closing(FakeManagement(self.mgmt, [ip, PEER])))
        config = Config(host=ip, mgmt=self.mgmt).replace(
            **{
                "constants.heartbeat_s": 0.05,
                "constants.pin_grace_s": 0.05,
                "constants.request_timeout_s": 2.0,
                "constants.kvs_retries": 1,
                "constants.flush_period_s": 0.05,
                "constants.sync_period_s": 0.1,
                "constants.stats_period_s": 0.1,
                "constants.max_control_bytes": 2**30,
                "scheduler.pin_timeout_s": 0.1,
                "policy.max_recent_calls": 0,
                "kvs.timeout_s": 0.5,
                "gossip.period_s": 0.05,
                "gossip.peers": (PEER,),
                "executor.runtime_dir": str(folder),
            }
        )
        self._tags = itertools.count()
        self._watch_calls()
        self._actors = self.stack.enter_context(group(config))
        pusher = self.stack.enter_context(closing(Pusher()))
        self._executor = self.stack.enter_context(FakeExecutor(EXECUTOR, 0, ip, pusher, gpu=True))
        self._peer = self.stack.enter_context(closing(FakePeer(PEER, pusher)))
        self._client = self.stack.enter_context(LegacyClient(ip))
        # From now on the index of functions is a set. Inputs can change its content, but not its type.
        assert self._client.create_function("f", b"never run").success
        self._kvs = self.stack.enter_context(KvsClient(ip, ip, timeout_s=WAIT_S))

    def _watch_calls(self) -> None:
        """Note unexpected exceptions of calls between actors, whose callers may not look at the result."""
        submit = local_mode._Actor.submit

        def note(future: Future[Any]) -> None:
            error = future.exception()
            cause = getattr(error, "cause", error)
            if cause is not None and not isinstance(cause, RaySchedError | ActorDiedError):
                self.errors.append(str(error)[-3000:])

        def watched(actor: local_mode._Actor, method: str, args: tuple[Any, ...]) -> Future[Any]:
            future = submit(actor, method, args)
            future.add_done_callback(note)
            return future

        self.stack.enter_context(pytest.MonkeyPatch.context()).setattr(local_mode._Actor, "submit", watched)

    def send(self, port: int, frames: list[bytes]) -> None:
        # Inputs are the same in each run. Both addresses have the same length, so messages stay valid.
        frames = [frame.replace(NOWHERE.encode(), EXECUTOR.encode()) for frame in frames]
        if port not in ports.REQUEST_PORTS:
            super().send(port, frames)
            return
        # A request has a return address up to an empty frame. Without that, it gets no reply.
        tag, end = (b"%d" % next(self._tags) for _ in range(2))
        socket = self.socket(zmq.DEALER, port)
        socket.send_multipart([tag, *frames])
        socket.send_multipart([end, b"", b"", b""])
        missing = {tag, end} if b"" in frames else {end}
        while missing:
            reply = socket.recv_multipart()
            assert reply[0] in missing, f"a second reply, or one to an unknown address: {reply}"
            missing.remove(reply[0])
            if reply[0] == tag:
                address = frames[: frames.index(b"") + 1]
                assert reply[1 : 1 + len(address)] == address

    def _dropped(self, port: int) -> int:
        return int(self._actors[names.INGRESS].status()["counts"].get(f"dropped_port_{port}", 0))

    def check(self) -> None:
        for port in ports.PUSH_PORTS:  # once this is counted, all that was sent before has been handled
            dropped = self._dropped(port)
            self.send(port, [b"", b""])
            eventually(lambda p=port, before=dropped: self._dropped(p) > before, f"port {port} is read")
        for name in self._actors[names.SCHEDULER].status()["dags"]:  # free the executor
            assert self._client.delete_dag(name).success

        name = f"served-{next(self._tags)}"
        function = cb.Dag.FunctionReference(name=name, gpu=True)
        assert self._client.create_function(name, b"never run").success
        assert name in self._client.list("served")

        def succeeds(request: Callable[[], cb.GenericResponse]) -> bool:
            self._executor.report()  # inputs may have said that it left
            return request().success

        eventually(lambda: succeeds(lambda: self._client.create_dag(name, [function])), "a DAG is created")
        written = f"funcs/{name}"  # the executor writes no result, and the deleted DAG would wait for one
        eventually(lambda: succeeds(lambda: self._client.call_dag(name, output_key=written)), "it is called")
        self._executor.wait_for("schedule", where=lambda schedule: schedule.dag.name == name)
        self._peer.wait_for(where=lambda update: name in update.dags)
        assert self._client.delete_dag(name).success
        assert self._client.call_dag(name).error == cb.NO_SUCH_DAG
        key = f"{name}/key"
        self._kvs.put_bytes(key, b"it")
        assert self._kvs.get_bytes(key) == b"it"
        for fake in (self._executor, self._peer):
            fake.mailbox.clear()

        for actor in self._actors.values():
            actor.status()
        assert self._actors[names.INGRESS].status()["counts"].get("failed", 0) == 0
        policy = self._actors[names.POLICY]
        with policy._lock:
            check_table(policy._table)
            check_pins(policy._pinning)


class Cluster(Group):
    """The same with a management node, which means cluster mode."""

    mgmt = MANAGEMENT


class ExecutorPorts(Target):
    """An executor thread with a key-value store."""

    corpus = "executor"
    ports = tuple(
        getattr(ports.CLASSIC, kind)
        for kind in ("pin", "unpin", "call", "schedule", "trigger", "user_message")
    )

    def __init__(self, ip: str, folder: Path) -> None:
        super().__init__(ip)
        self._bench = Bench(ip, folder)
        self.stack.callback(self._bench.__exit__, None, None, None)
        self._bench.register("f", lambda library, *arguments: len(arguments))
        # A call waits that long for references to keys that do not exist.
        settings = {"executor.reference_timeout_s": 0.05, "executor.functions_per_executor": 1_000_000}
        self._departed = threading.Event()
        self._keys = itertools.count()
        config = self._bench.config.replace(**settings)
        self._bench.start(config=config, on_departed=self._departed.set, on_stuck=lambda: None)

    def send(self, port: int, frames: list[bytes]) -> None:
        played, real = (each.to_bytes(8, "little") for each in (SESSION, self._bench.ingress.sessions[0]))
        super().send(port, [frame.replace(played, real) for frame in frames])

    def check(self) -> None:
        # Messages of one connection are handled in order.
        key = f"last-{next(self._keys)}"
        self.send(ports.CLASSIC.call, [cb.FunctionCall(name="f", response_key=key).SerializeToString()])
        assert self._bench.result(key) == 0
        assert self._bench.result(self._bench.call("f", 1, 2)) == 2
        assert not self._departed.is_set()


class KvsClientPorts(Target):
    """The ports at which a client of the key-value store takes answers."""

    corpus = "kvs_client"

    def __init__(self, ip: str, folder: Path) -> None:
        super().__init__(ip)
        server = KvsServer(ip, Store())
        server.start()
        self.stack.callback(server.stop)
        self._client = self.stack.enter_context(KvsClient(ip, ip, timeout_s=WAIT_S))
        self.ports = tuple(int(address.rpartition(":")[2]) for address in self._client.addresses)

    def check(self) -> None:
        self._client.put_bytes("k", b"it")
        assert self._client.get_bytes("k") == b"it"


class ReplyPort(Target):
    """The port at which a client takes results."""

    corpus = "replies"

    def __init__(self, ip: str, folder: Path) -> None:
        super().__init__(ip)
        connection = self.stack.enter_context(closing(Connection(ip, ip)))
        self._results: queue.Queue[tuple[str, bytes]] = queue.Queue()
        connection.subscribe(lambda id, value: self._results.put((id, value)))
        self.ports = (int(connection.reply_to.rpartition(":")[2]),)

    def check(self) -> None:
        self.send(self.ports[0], [b"mine", dumps("it")])
        while self._results.get(timeout=WAIT_MS / 1000) != ("mine", dumps("it")):
            pass


TARGETS: Final[dict[str, Callable[[str, Path], Target]]] = {
    "group": Group,
    "cluster": Cluster,
    "executor": ExecutorPorts,
    "kvs_client": KvsClientPorts,
    "replies": ReplyPort,
}
