"""A program that does not run on the group's machine calls over lines."""

import json
import subprocess
import sys

import pytest

from tests.commands import PATIENCE_S, run
from tests.programs.test_large_values import ELSEWHERE

PROGRAM = """
import contextlib, os, signal, sys
import ray_sched
from ray_sched.client import connection
from ray_sched.wire.lines import Lines
from tests.waiting import eventually

connection.AGAIN_S = 0.1
carried, send, receive = [], Lines.send, Lines.receive
Lines.send = lambda *args: send(*args) and not carried.append("call")
Lines.receive = lambda self: [parts := receive(self), len(parts) == 2 and carried.append("result")][0]
client = ray_sched.connect(sys.argv[1], timeout_s=60)
negate = client.function(lambda x: -x)
twice = client.dag(lambda x: negate(negate(x)))


def uses_lines(call, result):
    carried.clear()
    assert call(1).result(60) == result
    return {"call", "result"} <= {*carried}


def is_back():
    with contextlib.suppress(ray_sched.TimedOutError):
        return client.list("none", timeout_s=1) == []


def check():
    eventually(lambda: uses_lines(negate, -1), "a function is called over lines")
    eventually(lambda: uses_lines(twice, 1), "a DAG is called over lines")
    assert [each.result(60) for each in [negate(x) for x in range(3000)]] == [-x for x in range(3000)]


check()
try:
    client.submit(abs, 1, 2).result(60)
except TypeError:
    print("error")
os.kill(int(sys.argv[2]), signal.SIGKILL)
eventually(is_back, "the Ingress is back")
check()
print("done")
"""


@pytest.mark.cluster
def test_calls_and_results_take_lines_also_after_a_restart_of_the_ingress(group):
    if subprocess.run(["env", *ELSEWHERE, "true"], check=False).returncode:
        pytest.skip("this user cannot create mount namespaces")
    ingress = json.loads(run("status", "--host", group, "--json").stdout)["actors"]["ingress"]["pid"]
    command = [*ELSEWHERE, sys.executable, "-c", PROGRAM, group, str(ingress)]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=2 * PATIENCE_S)
    assert done.stdout == "error\ndone\n", done.stderr
