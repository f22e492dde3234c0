"""The ports are those of the Cloudburst systems, and no two threads of an address share one."""

from __future__ import annotations

import pytest

from ray_sched.wire import ports
from ray_sched.wire.ports import CLASSIC, HIGH, LAYOUTS, WIDE, Layout, tcp


def test_fixed_ports() -> None:
    assert ports.REQUEST_PORTS == (5000, 5001, 5002, 5003, 5004, 5005, 5006)
    assert (ports.CONNECT, ports.FUNCTION_CREATE, ports.FUNCTION_CALL, ports.LIST) == (5000, 5001, 5002, 5003)
    assert (ports.DAG_CREATE, ports.DAG_CALL, ports.DAG_DELETE) == (5004, 5005, 5006)
    assert ports.PUSH_PORTS == (4999, 5007, 5008, 5010, 5011)
    assert (ports.CALL_QUEUE, ports.STATUS, ports.SCHEDULER_UPDATE) == (4999, 5007, 5008)
    assert (ports.PIN_ACCEPT, ports.CONTINUATION) == (5010, 5011)
    assert (ports.MGMT_STATUS, ports.MGMT_SCHEDULERS) == (7003, 7004)
    assert (ports.MGMT_DEPART, ports.MGMT_STATISTICS) == (7005, 7006)
    assert (ports.KVS_ROUTING, ports.KVS_ROUTING_THREADS, ports.KVS_STORAGE) == (6450, 4, 6200)
    assert (ports.KVS_CLIENT_RESPONSE, ports.KVS_CLIENT_ADDRESS) == (6460, 6760)


def test_ports_of_executors() -> None:
    # pin, unpin, call, schedule, trigger, depart, user messages
    assert CLASSIC.bases == (4000, 4010, 4020, 4030, 4040, 4050, 5500)
    assert WIDE.bases == (4000, 4150, 4300, 4450, 4600, 4750, 5500)
    assert (CLASSIC.threads, WIDE.threads) == (10, 150)


def test_high_ports_are_out_of_the_way_of_cloudburst_programs_and_clients() -> None:
    assert HIGH.bases == tuple(base + 26_000 for base in WIDE.bases)
    host = HIGH.address("10.0.0.1")
    assert tcp(host, ports.CONNECT) == "tcp://10.0.0.1:31000"
    assert tcp(host, ports.KVS_ROUTING + 3) == "tcp://10.0.0.1:32453"
    assert tcp(WIDE.address("10.0.0.1"), ports.CONNECT) == "tcp://10.0.0.1:5000"


@pytest.mark.parametrize("layout", LAYOUTS.values(), ids=LAYOUTS)
def test_executors_and_a_scheduler_fit_on_one_address(layout: Layout) -> None:
    taken = [base + tid for base in layout.bases for tid in range(layout.threads)]
    taken += [port + layout.connect - ports.CONNECT for port in (*ports.REQUEST_PORTS, *ports.PUSH_PORTS)]
    assert len(set(taken)) == len(taken)
