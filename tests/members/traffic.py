"""Real members that stop and return, and long-lived clients that make every kind of call meanwhile."""

from __future__ import annotations

import itertools
import os
import random
import signal
import threading
import time
from collections import Counter
from concurrent.futures import Future, wait
from contextlib import closing, suppress
from pathlib import Path

import psutil

import ray_sched
from ray_sched.errors import RaySchedError
from ray_sched.ray_access import running_groups
from tests.commands import Up, run
from tests.waiting import WAIT_S, eventually

RETRIES = 2
WITHOUT_STORE = ("call", "named", "closure", "burst", "map", "chain", "stream", "large", "retried", "nested")
KINDS = (*WITHOUT_STORE, "dag", "shared", "job", "key", "lock", "job with input")


class Members:
    """The first host is the primary's. `RAY_SCHED_STATE_DIR` must be set."""

    def __init__(self, hosts: list[str], folder: Path) -> None:
        self.hosts = hosts
        self._store = folder / "store.db"

    def up(self, host: str, *options: str) -> str:
        """Start a member, and return what the command has printed."""
        role = ("--kvs-path", str(self._store)) if host == self.hosts[0] else ("--join", self.hosts[0])
        up = Up("--host", host, "--executors", "2", "--detach", *role, *options)
        assert up.wait() == 0, up.lines
        return "".join(up.lines)

    def wait_until_all_are_known(self) -> None:
        def knows_all(host: str) -> bool:
            with closing(ray_sched.connect(host, timeout_s=WAIT_S)) as client:
                return len(client.calls.contact.follower.greeting.membership.members) == len(self.hosts)

        eventually(lambda: all(map(knows_all, self.hosts)), "the members know each other")

    def stop(self, host: str) -> None:
        assert run("down", "--host", host).returncode == 0

    def kill(self, host: str) -> None:
        entry = running_groups.find(host)
        supervisor = psutil.Process(entry.pid)
        for process in supervisor, *supervisor.children(recursive=True):
            with suppress(ProcessLookupError):
                os.kill(process.pid, signal.SIGKILL)
        entry.clean_up(0.0)

    def close(self) -> None:
        for host in reversed(self.hosts):
            if running_groups.find(host):
                run("down", "--now", "--host", host)


class Traffic:
    """One client. Each run of a function appends its mark to a file."""

    def __init__(self, host: str, file: Path, seed: int) -> None:
        self.client = client = ray_sched.connect(host, timeout_s=20.0)
        self.errors: list[tuple[str, Exception]] = []
        self.done = 0
        self._file = file
        self._random = random.Random(seed)
        self._numbers = itertools.count()
        self._stopping = threading.Event()
        path = str(file)

        def note(mark, *inputs):
            with open(path, "a") as runs:
                runs.write(mark + "\n")
            time.sleep(0.01)
            return mark

        def fail_once(mark):
            note(mark)
            if Path(path).read_text().splitlines().count(mark) == 1:
                raise ray_sched.Retry
            return mark

        def letters(mark):
            yield from note(mark)

        self._plain = note
        self._note = remote = client.function(note)
        self._named = client.function(note, name=f"note_{file.name}")
        self._retried = client.function(fail_once).options(retries=RETRIES)
        self._letters = client.function(letters)
        self._large = client.function(lambda mark, data: note(mark).encode() + data)
        self._nested = client.function(lambda mark: ray_sched.connect().submit(note, mark).result())
        self._dag = client.dag(lambda a, b, c: remote(c, remote(a), remote(b)))
        self._shared = client.share("shared")

    def close(self) -> None:
        self.client.close()

    def __enter__(self) -> Traffic:
        """Make random calls until the block ends."""
        self._stopping.clear()
        self._threads = [threading.Thread(target=self._run, args=[each]) for each in (KINDS, WITHOUT_STORE)]
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *error) -> None:
        self._stopping.set()
        for thread in self._threads:
            thread.join()

    def _run(self, kinds: tuple[str, ...]) -> None:
        while not self._stopping.wait(self._random.uniform(0.0, 0.4)):
            try:
                self.check(kind := self._random.choice(kinds))
                self.done += 1
            except Exception as error:
                self.errors.append((kind, error))

    def check_each(self, kinds: tuple[str, ...] = KINDS) -> None:
        for kind in kinds:
            self.check(kind)

    def check(self, kind: str) -> None:
        """Make calls of one kind, and check their results."""
        marks = [f"{kind}/{self._file.name}/{next(self._numbers)}" for _ in range(12)]
        mark, note, data = marks[0], self._plain, bytes(2 << 20)
        if kind == "map":
            assert [*self.client.map(self._note, marks, timeout=2 * WAIT_S, chunksize=3)] == marks
        elif kind == "burst":
            assert self._results(*map(self._note, marks)) == marks
        elif kind == "stream":
            assert "".join(self._letters.stream(mark)) == mark
        elif kind == "large":
            result = self._large(mark, self._large(marks[1], data))
            assert self._results(result) == [f"{mark}{marks[1]}".encode() + data]
        else:
            make = {
                "call": self._note,
                "named": self._named,
                "closure": lambda mark: self.client.submit(lambda: note(mark)),
                "chain": lambda mark: self._note(mark, self._note(marks[1], self._note(marks[2]))),
                "retried": self._retried,
                "nested": self._nested,
                "dag": lambda mark: self._dag(marks[1], marks[2], mark),
                "shared": lambda mark: self._note(mark, self._shared),
                "job": self._note.enqueue,
                "key": self._note.options(key=mark),
                "lock": self._note.options(lock="one"),
                "job with input": lambda mark: self._note.enqueue(mark, self._note(marks[1])),
            }
            assert self._results(make[kind](mark)) == [mark]

    def _results(self, *futures: Future) -> list[object]:
        assert not wait(futures, 2 * WAIT_S).not_done, f"a future does not end: {futures}"
        return [each.result() for each in futures]

    def check_guarantees(self) -> None:
        """Check that each call has ended with its result or our error, and has not run too often."""
        assert [each for each in self.errors if not isinstance(each[1], RaySchedError)] == []
        assert not wait(self.client.router.unfinished(), WAIT_S).not_done
        runs = Counter(self._file.read_text().splitlines())
        assert [mark for mark in runs if runs[mark] > 1 + RETRIES * mark.startswith("retried/")] == []
