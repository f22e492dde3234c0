"""What the simulation of faults runs in: time, processes, the network, the store, and the work of calls."""

from __future__ import annotations

import concurrent.futures
import random
import re
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from ray_sched.client.options import Options
from ray_sched.core.calls.destination import GIVEN
from ray_sched.errors import KvsError
from ray_sched.kvs.lattices import LWW
from ray_sched.sim.clock import Clock
from ray_sched.wire import answer_forms
from ray_sched.wire import cloudburst_pb2 as cb
from tests.dags import dag

Act = Callable[..., Any]

DELAY_S: Final = 0.002
"""Mean time that a message takes."""
LATE_S: Final = 1.5
"""How late a message may be. Later messages on the same connection wait behind it."""
NODE_MEMORY: Final = 10
RECONNECT_S: Final = 0.25
INVALID: Final = b"invalid"

DAGS: Final = {
    each.name: each
    for each in (
        dag("chain", "f->g->h"),
        dag("diamond", "f->g->k", "f->h->k"),
        dag("fork", "f->g", "f->h"),
        dag("race", "f->g->m", "f->h->m"),
        dag("pinned", "p->q"),
        dag("next chain", "u->v"),
        dag("next diamond", "u->v->x", "u->w->x"),
    )
}
_multiexec = next(function for function in DAGS["race"].functions if function.name == "m")
_multiexec.type = cb.MULTIEXEC
_multiexec.invalid_results.append(INVALID)
PINNED: Final = ("p", "q")
"""The functions that a Cloudburst executor holds."""
BATCHED, BATCH_SIZE = "b", 3
"""The function that takes batches."""
RESULTS: Final = {
    "f": ["f(_)"],
    BATCHED: ["b(_)"],
    "chain": ["h(g(f(_)))"],
    "diamond": ["k(g(f(_)),h(f(_)))"],
    "fork": ["g(f(_))", "h(f(_))"],
    "race": ["m(g(f(_)))", "m(h(f(_)))"],
    "pinned": ["q(p(_))"],
    "next chain": ["v(u(_))"],
    "next diamond": ["x(v(u(_)),w(u(_)))"],
    "": ["_"],
}
"""A function returns its name and its arguments as text. So a result shows how it was computed."""


class Features(NamedTuple):
    """What a run has besides calls and their faults. With any of these, it has no Cloudburst executors."""

    is_durable: bool = False
    """`kvs.path`, faults of the disk, and failures of the head's machine."""
    has_delays: bool = False
    has_clock_steps: bool = False
    has_nested_calls: bool = False
    has_batches: bool = False
    has_many_streams: bool = False
    has_fold: bool = False
    """Slow steps that read quick parts, for which producers wait. It needs a seed with pipelines."""
    has_maps: bool = False
    """With pipelines, some of their items have large results."""
    has_outside_waits: bool = False
    """Functions wait for calls that programs have made."""
    has_keyed_files: bool = False
    """Many calls have idempotency keys and files, and a program dies. Not with `kvs.path`."""
    has_pauses: bool = False
    """An operator pauses a name, and resumes it later."""
    has_erratic_policy: bool = False
    """The policy answers at random, and raises errors."""
    has_sizes: bool = False
    """Calls state CPUs and memory. The first machine has three executors, and two of them stay."""

    @classmethod
    def of(cls, seed: int) -> Features:
        """Every other eight seeds have none."""
        rng = random.Random(f"features {seed}")
        shares = 0.7, 0.6, 0.4, 0.35, 0.35, 0.3, 0.1, 0.2, 0.3, 0.6
        features = cls(*[seed // 8 % 2 == 1 and rng.random() < share for share in shares])
        return features._replace(has_keyed_files=features.has_keyed_files and not features.is_durable)


class ViolationError(AssertionError):
    """A guarantee does not hold."""


def require(holds: object, rule: str, *about: object) -> None:
    if not holds:
        raise ViolationError(f"{rule}: {about}")


@dataclass(eq=False, repr=False)
class Work:
    """What a call does. Calls with the same key share it. Its `token` is in all arguments and results."""

    token: str
    name: str
    """Of the function or DAG."""
    options: Options
    run_s: float
    continuation: str = ""
    bad_function: str = ""
    failures: int = 0
    """So many runs of `bad_function` fail."""
    failure: str = ""
    """KeyError, ValueError, crash or hang."""
    invalid: str = ""
    """The functions whose results make that of the MULTIEXEC function invalid."""
    is_stream: bool = False
    has_files: bool = False
    result_key: str = ""
    is_enqueued: bool = False
    """Whether its program waits until it is on the disk."""
    is_scheduled: bool = False
    levels: int = 0
    """How deep the calls go that it makes, and waits for."""
    waits_outside: bool = False
    """Whether it waits for the call of a program, if there is a suitable one, and makes none itself."""
    parent: Work | None = None
    inputs: list[Work] = field(default_factory=list)
    ready_inputs: list[Work] = field(default_factory=list)
    """Those whose results the disk had when the head's machine failed."""
    is_large: bool = False
    step_makers: list[Any] = field(default_factory=list)
    """The machines that have had large results of its steps."""
    makers: list[Any] = field(default_factory=list)
    """The machines that have made its large result."""
    was_made_again: bool = False
    has_failed: bool = False
    starts: Counter[str] = field(default_factory=Counter)
    """By function."""
    renewals: int = 0
    """How often it may run anew: its key became free, it was lost with the head, or somebody asked for it."""
    is_retried: bool = False
    is_lost: bool = False
    """Whether the head's machine has failed while the disk had no row of it, or the sync of its row has."""
    may_be_cancelled: bool = False
    are_files_gone: bool = False
    was_handed_over: bool = False
    is_overwritten: bool = False
    """Whether its program has put another value at `result_key`."""
    endings: list[bytes] = field(default_factory=list)
    """The answers with which the Ingress has ended its calls."""

    def __repr__(self) -> str:
        fields = vars(self) | {
            "options": " ".join(str(self.options.message()).split()), "endings": (), "ready_inputs": (),
            "parent": self.parent and self.parent.token,
            "inputs": [each.token for each in self.inputs], "makers": [each.ip for each in self.makers],
        }  # fmt: skip
        return str({name: value for name, value in fields.items() if value})

    @property
    def is_kept(self) -> bool:
        return bool(self.options.key or self.options.detached)

    @property
    def is_for_store(self) -> bool:
        return self.is_kept or bool(self.result_key)

    @property
    def has_several_sinks(self) -> bool:
        return self.name == "fork" and not self.continuation

    def lineage(self) -> list[Work]:
        """Return this work, the one that has called it, and so on."""
        return [self, *(self.parent.lineage() if self.parent else ())]

    def with_inputs(self) -> set[Work]:
        """Return this work, its inputs, theirs, and so on."""
        return {self}.union(*[each.with_inputs() for each in self.inputs])

    def needs(self, other: Work) -> bool:
        return any(each is other or each.needs(other) for each in self.inputs)

    def start(self, function: str) -> str:
        """Count a run, and return how it fails; "" if it does not."""
        self.starts[function] += 1
        most = (self.options.retries + 1) * (1 + self.renewals) * (2 if function == "m" else 1)
        require(self.starts[function] <= most, "no call runs more often than its options allow", self)
        return (
            self.failure if function == self.bad_function and self.starts[function] <= self.failures else ""
        )

    def is_right(self, result: bytes) -> bool:
        firsts = [each for each in RESULTS[self.name] if self.name != "race" or each[2] not in self.invalid]
        right = [then.replace("_", first) for first in firsts for then in RESULTS[self.continuation]]
        return cb.Value.FromString(result).body.decode().replace(self.token, "_") in right


def result_of(function: str, arguments: Sequence[cb.Value]) -> cb.Value:
    given = b",".join([each.body or each.shared.encode() for each in arguments])
    return cb.Value(body=b"%s(%s)" % (function.encode(), given))


class Process:
    """Its timers end with it."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.is_up = self.has_vanished = False
        self.life = 0
        """Changes with each start and each end."""
        self.cut_until = 0.0
        """Until then messages from and to it wait."""

    def start(self) -> None:
        self.is_up = True
        self.life += 1

    def kill(self) -> None:
        self.is_up = False
        self.life += 1
        for link in self.world.links.values():
            if self in (link.sender, link.receiver) and (link.is_orphan or self is link.sender):
                if self is link.receiver or self.world.rng.random() < 0.5:
                    link.messages.clear()
            elif self is link.receiver and self.world.rng.random() < 0.5:  # else the next process gets them
                link.messages.clear()

    def break_connections(self) -> None:
        self.world.had_broken_connections = True
        for link in self.world.links.values():
            if link.is_lossy and self in (link.sender, link.receiver):
                link.messages.clear()

    def after(self, delay_s: float, act: Act, *arguments: Any) -> None:
        self.world.after(delay_s, self._if_alive, self.life, act, arguments)

    def every(self, period_s: float, act: Act) -> None:
        def again() -> None:
            self.after(period_s, again)
            act()

        self.after(period_s * self.world.rng.random(), again)

    def turn(self, act: Act, *arguments: Any) -> None:
        """Handle a message or a timer."""
        act(*arguments)

    def send(self, to: Process, act: Act, *arguments: Any, port: str = "", is_lossy: bool = True) -> None:
        """Let the receiver call `act`. The Cloudburst protocol has no remedy for losses, so it gets none."""
        world, rng = self.world, self.world.rng
        if (link := world.links.get(key := (self, self.life, to, port, is_lossy))) is None:
            link = world.links[key] = Link(self, to, is_lossy)
        at, copies = world.now + rng.expovariate(1 / DELAY_S), 1
        if world.fault_rate and (chance := rng.random() / world.fault_rate) < 3:
            world.had_faulty_messages = True
            if chance < 1:
                at += rng.random() * LATE_S
            elif is_lossy:
                copies = 0 if chance < 2 else 2
                world.seen["a message is repeated" if copies else "a message is lost"] += 1
        link.messages += [(at, act, arguments)] * copies
        if not link.is_busy:
            link.is_busy = True
            world.at(at, link.deliver)

    def _if_alive(self, life: int, act: Act, arguments: tuple[Any, ...]) -> None:
        if life == self.life:
            self.turn(act, *arguments)


class Link:
    """The connection from one process to a port of another one. It keeps the order of messages."""

    def __init__(self, sender: Process, receiver: Process, is_lossy: bool) -> None:
        self.sender, self.receiver, self.is_lossy = sender, receiver, is_lossy
        self.messages: deque[tuple[float, Act, tuple[Any, ...]]] = deque()
        self.is_busy = False
        self._life = sender.life

    @property
    def is_orphan(self) -> bool:
        """Whether the sender has ended. What it has sent may still arrive."""
        return self._life != self.sender.life

    def deliver(self) -> None:
        world, receiver = self.sender.world, self.receiver
        while self.messages:
            at = max(self.messages[0][0], self.sender.cut_until, receiver.cut_until)
            if not receiver.is_up and (receiver.has_vanished or self.is_orphan):
                self.messages.clear()
            elif at > world.now or not receiver.is_up:
                world.at(at if at > world.now else world.now + RECONNECT_S, self.deliver)
                return
            else:
                _, act, arguments = self.messages.popleft()
                receiver.turn(act, *arguments)
        self.is_busy = False


class Store:
    """The key-value store, with the methods of `KvsClient` that a client's calls need."""

    def __init__(self, world: World) -> None:
        self.values: dict[str, bytes] = {}
        self.down_until = 0.0
        """Until then the writes of the Ingress wait."""
        self.full_until = 0.0
        """Until then it refuses large results."""
        self._world = world
        self._overdue: set[str] = set()
        self._readers = defaultdict[str, list[concurrent.futures.Future[LWW]]](list)

    @property
    def had_faults(self) -> bool:
        return bool(self.down_until or self.full_until)

    def fill(self, until: float) -> None:
        self.full_until = until

    def put(self, key: str, value: bytes) -> None:
        self.values[key] = value
        for reader in self._readers.pop(key, ()):
            self._world.after(DELAY_S, reader.set_result, LWW(1, value))

    def put_expiring(self, key: str, value: bytes, ttl_s: int) -> None:
        if self._world.now < max(self.down_until, self.full_until):
            raise KvsError("it is full")
        self._world.seen["a program stores a large argument"] += 1
        self.put(key, value)

    def remove_future(self, key: str) -> None:
        """A large argument that a row holds stays until `expire`."""
        if key.startswith(GIVEN) and self._world.ingress.job_file.is_used(key):
            self._overdue.add(key)
        else:
            self.values.pop(key, None)

    def expire(self) -> None:
        overdue, self._overdue = self._overdue, set()
        for key in overdue:
            self.remove_future(key)

    def get(self, key: str) -> LWW | None:
        return LWW(1, self.values[key]) if key in self.values else None

    def get_many(self, keys: Sequence[str]) -> dict[str, LWW | None]:
        return {key: self.get(key) for key in keys}

    def get_future(self, key: str, wait_s: float) -> concurrent.futures.Future[LWW]:
        self._readers[key].append(reader := concurrent.futures.Future[LWW]())
        if key in self.values:
            self.put(key, self.values[key])
        return reader


class World(Clock):
    """It also stands in for the module `time`."""

    UNIX_OFFSET_S: Final = 1.7e9

    def __init__(self, seed: int, features: Features) -> None:
        super().__init__(1000.0)
        self.features = features
        self.clock_error_s = 0.0
        self.was_head_lost = self.has_cloudburst = False
        self.rng = random.Random(seed)
        self.fault_rate = 0.0
        """The share of messages that are late. As many are lost, and as many repeated."""
        self.had_faulty_messages = self.had_broken_connections = False
        self.has_direct_links = True
        """Whether machines can fetch large results from each other."""
        self.machines: dict[str, Any] = {}
        self.contents: dict[str, bytes] = {}
        """All large results that were ever made, by name."""
        self.links: dict[object, Link] = {}
        self.store = Store(self)
        self.works: dict[bytes, Work] = {}
        self.named: dict[str, Work] = {}
        """By the ids of futures."""
        self.seen: Counter[str] = Counter()
        """What has happened, and how often."""
        self.ingress: Any = None
        self.limits: Any = None
        self.pipelines: Any = None
        self.jobs: Any = None
        self.pauses: Any = None
        self.clocks: Any = None
        self.executors: dict[tuple[str, int], Any] = {}
        self.callers: dict[str, Any] = {}
        """By the address at which they take answers."""

    def new_work(self, name: str, options: Options, run_s: float, **fields: Any) -> Work:
        work = self.works[self.next_token.encode()] = Work(self.next_token, name, options, run_s, **fields)
        return work

    @property
    def next_token(self) -> str:
        return f"<work {len(self.works)}>"

    def work_in(self, data: bytes) -> Work:
        token = _TOKEN.search(data)
        assert token is not None, data
        return self.works[token[0]]

    def result_in(self, answer: bytes) -> bytes:
        return self.contents[answer_forms.blob_in(answer).name] if answer_forms.is_blob(answer) else answer

    def monotonic(self) -> float:
        return self.now

    def time(self) -> float:
        return self.now + self.UNIX_OFFSET_S + self.clock_error_s


_TOKEN: Final = re.compile(rb"<work \d+>")
