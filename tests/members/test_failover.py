"""Members stop, are killed and return in a seeded order. `test_joined.py` has one such round for CI."""

from __future__ import annotations

import os
import random
from contextlib import ExitStack, closing

import pytest

from ray_sched.wire import ports
from tests.addresses import new_addresses
from tests.members.traffic import WITHOUT_STORE, Members, Traffic
from tests.waiting import eventually

pytestmark = [pytest.mark.nightly, pytest.mark.cluster, pytest.mark.timeout(1800)]

SEED = int(os.environ.get("SEED", "1"))


def test_long_lived_clients_survive_each_kind_of_restart(tmp_path, monkeypatch):
    monkeypatch.setenv("RAY_SCHED_STATE_DIR", str(tmp_path))
    primary, *joined = hosts = new_addresses(3)
    rng = random.Random(SEED)
    steps = [(host, how) for host in (primary, *joined) for how in ("stop", "kill")]
    rng.shuffle(steps)
    with closing(Members(hosts, tmp_path)) as members, ExitStack() as opened:
        for host in hosts:
            members.up(host, "--no-web")
        members.wait_until_all_are_known()
        clients = [
            opened.enter_context(closing(Traffic(host, tmp_path / f"client{number}", rng.getrandbits(32))))
            for number, host in enumerate([*hosts, f"{steps[0][0]}:{ports.RELAY}"])
        ]
        for each in clients:
            each.check_each()
        for host, how in steps:
            print(f"SEED={SEED}: {how} member {hosts.index(host)}")
            with ExitStack() as running:
                for each in clients:
                    each.errors.clear()
                    running.enter_context(each)
                getattr(members, how)(host)
                for each in clients:
                    eventually(lambda each=each, done=each.done: each.done > done + 2, "the client continues")
                    each.check_each(WITHOUT_STORE)
            members.up(host, "--no-web")
            members.wait_until_all_are_known()
            for each in clients:
                print(f"{each.done} rounds so far, errors: {[kind for kind, _ in each.errors]}")
                each.check_guarantees()
                assert how == "kill" or host == primary or each.errors == []
                each.check_each()
