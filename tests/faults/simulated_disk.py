"""The file of jobs in the simulation of faults: the real `JobFile`, on a database in memory.

With `kvs.path`, a commit is written after a delay, and synced after another one. Either step may fail. When
the machine fails, it may lose the commits that are not synced, and the store's writes since.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any, Final

from ray_sched.core.jobs.rows import Commit, Row
from ray_sched.errors import KvsError
from tests.faults.simulated_world import World
from tests.world.files import JobsInMemory

FULL: Final = "the disk is full"
NOT_SYNCED: Final = "the disk has not synced"
Done = Callable[[Future[Any], float], object]


class Disk(JobsInMemory):
    def __init__(self, world: World) -> None:
        super().__init__()
        self.synced: dict[str, Row] = {}
        """The rows that outlive the machine, by id. One that has expired stays until its id comes again."""
        self.full_until = self.broken_until = self.slow_until = 0.0
        """Until then commits are not written, are written but not synced, or take long."""
        self.errors: dict[float, str] = {}
        """Those of commits, by the time at which the Ingress got them."""
        self.threads: list[Thread] = []
        """Those of the latest process."""
        self._world = world
        self._commits: list[tuple[Commit, dict[str, bytes]]] = []
        """Each with what the store had then."""
        self._synced_commits = 0

    @property
    def has_failed(self) -> bool:
        return bool(self.full_until or self.broken_until)

    @property
    def is_busy(self) -> bool:
        return any(thread.waiting for thread in self.threads)

    def new_thread(self, name: str, in_loop: object) -> Thread:
        self.threads = [*self.threads[-1:], Thread(self, self._world)]
        return self.threads[-1]

    def open(self) -> None:
        super().open()
        self.sync(len(self._commits))

    def has_value(self, key: str) -> bool:
        return key in self._world.store.values

    def check_space(self, size: int) -> None:
        if self._world.now < self.full_until and self._world.rng.random() < 0.3:  # else it fills up later
            raise KvsError(FULL)

    def commit(self, changes: Commit) -> None:
        world = self._world
        if world.now < self.full_until:
            world.seen["a commit is not written"] += 1
            raise KvsError(FULL)
        super().commit(changes)
        self._commits.append((changes, {**world.store.values}))
        if world.fault_rate and not world.was_head_lost and world.rng.random() < 0.02:
            world.after(0.0, world.jobs.restart_group)  # before the sync: a random time rarely hits that
        if world.now < self.broken_until:
            world.seen["a commit is not synced"] += 1
            raise KvsError(NOT_SYNCED)

    def run(self, work: Callable[[], Any]) -> tuple[Future[Any], int]:
        """Do the work of a thread. Return its result, and up to which commit it syncs."""
        result, before = Future[Any](), len(self._commits)
        try:
            result.set_result(work())
        except KvsError as error:
            result.set_exception(error)
        return result, len(self._commits) if len(self._commits) > before and not result.exception() else 0

    def sync(self, commits: int) -> None:
        for changes, _ in self._commits[self._synced_commits : commits]:
            for id in changes.removed:
                self.synced.pop(id, None)
            self.synced.update({row.id: row for row in changes.rows})
            self._synced_commits += 1
            self._world.jobs.on_synced(changes.rows)

    def lose_power(self) -> None:
        world, written = self._world, len(self._commits)
        kept = world.rng.randint(self._synced_commits, written)
        world.seen["a commit is lost with the machine"] += kept < written
        if kept < written or world.rng.random() < 0.7:
            world.store.values = {**self._commits[kept - 1][1]} if kept else {}
        del self._commits[kept:]
        self.discard()
        self._format()
        self.open()
        for changes, _ in self._commits:
            super().commit(changes)
        for row in self.by_ids([id for id in self.ids() if id not in self.synced]):
            self.synced[row.id] = row  # the removal of an expired row is lost, too


class Thread:
    """As `DiskThread`. It ends with the process of the Ingress."""

    def __init__(self, disk: Disk, world: World) -> None:
        self.waiting: deque[tuple[Callable[[], Any], Done]] = deque()
        """The first one is under way."""
        self._disk = disk
        self._world = world

    def run(self, work: Callable[[], Any], done: Done, now: float) -> None:
        self.waiting.append((work, done))
        if len(self.waiting) == 1:
            self._later(self._work)

    def _later(self, act: Callable[..., None], *arguments: Any) -> None:
        world = self._world
        delay_s = world.rng.random() * (1.0 if world.now < self._disk.slow_until else 0.01)
        world.ingress.after(delay_s, act, *arguments)

    def _work(self) -> None:
        self._later(self._finish, *self._disk.run(self.waiting[0][0]))

    def _finish(self, result: Future[Any], commits: int) -> None:
        self._disk.sync(commits)
        if error := result.exception():
            self._disk.errors[self._world.now] = str(error)
        _, done = self.waiting.popleft()
        if self.waiting:
            self._later(self._work)
        done(result, self._world.now)
