"""A value stays in the store while it has a holder, and goes soon after."""

from __future__ import annotations

import random
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from ray_sched.core.calls.call import header_of
from ray_sched.core.calls.holders import HOLDS, LEASE_S, UNHELD_S, folder_of_program
from ray_sched.errors import StoreFullError
from ray_sched.ingress.job_file import JobFile
from ray_sched.kvs.lattices import LWW
from ray_sched.kvs.needs_migration import OLD_DAGS
from ray_sched.kvs.store import Store
from ray_sched.kvs.value_parts import PART_BYTES
from tests.kvs.store_files import as_older_format

VALUE = LWW(1, b"x")
OF_A, OF_B = folder_of_program("a"), folder_of_program("b")


class Clock:
    now = 0.0

    def __call__(self) -> float:
        return self.now

    def settle(self, store: Store, rounds: int = 6) -> set[str]:
        """Let values without a holder expire, and return the others, without hold keys."""
        for _ in range(rounds):
            self.now += UNHELD_S
            store.expire()
        keys = store.keys()
        return {key for key in keys if not key.startswith(HOLDS)}


def test_a_value_goes_with_the_last_of_its_programs(tmp_path: Path) -> None:
    clock, path = Clock(), str(tmp_path / "store.db")
    with closing(Store(path, clock=clock)) as store:
        store.put("data", VALUE, UNHELD_S, holder=OF_A + "0")
        store.put("function", VALUE, UNHELD_S, needs=["data"], holder=OF_A + "1")
        store.put("function", VALUE, UNHELD_S, replaces=True, needs=["data"], holder=OF_B + "0")
        store.remove(OF_A)
        assert clock.settle(store) == {"data", "function"}
    with closing(Store(path, clock=clock)) as store:
        assert clock.settle(store) == {"data", "function"}
        store.remove(OF_B + "0")
        store.expire()
        assert "function" in store, "the next holder may still be on its way"
        assert clock.settle(store) == set() and not len(store) and not store.bytes
    with closing(sqlite3.connect(path)) as file:
        assert not file.execute("SELECT * FROM needs").fetchall()


def test_the_holds_of_a_program_that_has_vanished_expire() -> None:
    store = Store(clock=(clock := Clock()))
    store.put("data", VALUE, UNHELD_S, holder=OF_A + "0")
    clock.now = LEASE_S - 60
    assert clock.settle(store) == {"data"}
    clock.now += 60
    assert clock.settle(store) == set()


def test_large_code_leaves_space_and_a_full_store_takes_hold_keys() -> None:
    store = Store(max_bytes=16 * PART_BYTES)
    store.put("funcs/data~0", LWW(1, bytes(12 * PART_BYTES)), UNHELD_S, holder=OF_A + "0")
    with pytest.raises(StoreFullError):
        store.put("funcs/data~1", LWW(1, bytes(3 * PART_BYTES)), UNHELD_S, holder=OF_A + "1")
    assert OF_A + "1" not in store
    store.put("result", LWW(1, bytes(16 * PART_BYTES - store.bytes - 300)))
    store.put(OF_B + "calls", VALUE, needs=["funcs/data~0"])
    assert OF_B + "calls" in store


@pytest.mark.parametrize("seed", range(30))
def test_the_store_keeps_exactly_what_names_reach(tmp_path: Path, seed: int) -> None:
    """The values need each other at random, also in cycles. Some batches fail, and the store is reopened."""
    chance, clock, path = random.Random(seed), Clock(), str(tmp_path / "store.db")
    values, names = [f"value {each}" for each in range(8)], [f"name {each}" for each in range(3)]
    store, needs = Store(path, scratch=True, clock=clock), dict[str, list[str]]()
    for _ in range(60):
        key, needed = chance.choice(values + names), chance.sample(values, chance.randrange(3))
        if (step := chance.random()) < 0.6:
            store.put(key, VALUE, UNHELD_S * (key in values), replaces=True, needs=needed)
            needs[key] = needed
        elif step < 0.7 and key in names:
            store.remove(key)
            needs.pop(key, None)
        elif step < 0.8:
            with pytest.raises(ZeroDivisionError), store.batch():
                store.put(key, VALUE, replaces=True, needs=needed)
                _ = 1 // 0
        elif step < 0.85:
            store.close()
            store = Store(path, scratch=True, clock=clock)
        else:
            reached = [name for name in names if name in needs]
            for each in reached:
                reached += {*needs[each]}.intersection(needs).difference(reached)
            assert clock.settle(store, rounds=len(values) + 2) == {*reached}
            needs = {key: needs[key] for key in reached}
    store.close()


def test_the_jobs_and_schedules_of_format_6_keep_what_their_programs_used(tmp_path: Path) -> None:
    clock, path = Clock(), tmp_path / "store.db"
    used = {"of waiting": "a", "of failed": "b", "of done": "c", "of scheduled": "d", "argument": "a-1"}
    with closing(Store(str(path), clock=clock)) as store:
        for key in [*used, "funcs/of a dag~1"]:
            store.put(key, VALUE, ttl_s=1)
    with closing(sqlite3.connect(path)) as file, file:
        as_older_format(file, 6)
        file.executemany("INSERT INTO uses VALUES (?, ?, 0)", used.items())
        file.executemany(
            "INSERT INTO jobs (id, program, is_job, state, ended_at, header) VALUES (?, ?, 1, ?, ?, x'')",
            [("a-1", "a", "waiting", 0), ("b-1", "b", "failed", 1), ("c-1", "c", "done", 1)],
        )
        file.execute("INSERT INTO schedules (name, program, header) VALUES ('nightly', 'd', x'')")
    with (
        closing(Store(str(path), clock=clock)) as store,
        closing(JobFile(str(path), is_durable=True)) as jobs,
    ):
        jobs.open()
        assert clock.settle(store) == {*used, "funcs/of a dag~1"} - {"of done"}
        [schedule] = jobs.schedules()
        [held] = header_of(schedule.header).fields.needs
        assert held in store, "the schedule's later jobs hold the same"
        store.remove(OLD_DAGS)
        with jobs._transaction() as writer:
            writer.execute("UPDATE jobs SET state = 'done', ended_at = 1 WHERE id = 'a-1'")
        assert clock.settle(store) == {"of failed", "of scheduled"}
