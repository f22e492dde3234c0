"""What an operator sees of a job's last failed attempt, and how they find the job."""

import json
from urllib.request import Request, urlopen

import pytest
from click.testing import CliRunner

import ray_sched
from ray_sched.cli.main import main
from ray_sched.testing import local_group
from ray_sched.web.tokens import new_token
from tests.waiting import WAIT_S, eventually

ADDRESS = "firstname.lastname.billing@subdomain.example.co.uk"
LINE = 'raise ConnectionError("no reply")'


@pytest.fixture(scope="module")
def group():
    with local_group({"web.port": 8266, "web.token": "token"}) as group:
        yield group


def send(order, address):
    raise ConnectionError("no reply")


def raise_large(order):
    raise ValueError("x" * 2_000_000)


def command(group, *arguments):
    return CliRunner().invoke(main, [*arguments, "--host", group.host])


def in_backoff(client, id):
    eventually(lambda: [job for job in client.jobs(search=id) if job.error], "an attempt has failed")
    return client.jobs(search=id)[0]


def test_a_job_in_backoff_is_found_and_commands_show_its_traceback(group):
    remote = group.client.function(send).options(retries=1, retry_delay_s=3600, key="mail-1")
    job = in_backoff(group.client, remote.enqueue(4713, ADDRESS).id)
    assert job.state == "waiting" and LINE in job.traceback
    for text in "mail-1", "4713 ", ADDRESS:
        assert group.client.jobs(search=text) == [job]
    assert all(text in command(group, "jobs", job.id).output for text in (LINE, ADDRESS))
    assert json.loads(command(group, "jobs", job.id, "--json").output)["traceback"] == job.traceback
    assert command(group, "jobs", "mail-1").exit_code == 1
    assert command(group, "jobs", job.id, "--state", "failed").exit_code == 2


def test_the_state_of_an_http_job_in_backoff_has_its_traceback(group):
    def request(path, body=None, token="token"):
        headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
        with urlopen(Request(f"http://{group.host}:8266{path}", body, headers), timeout=WAIT_S) as response:
            return json.load(response)

    name = ray_sched.function(send, name="send", retries=1, retry_delay_s=3600).name
    limited = new_token(group.client.kvs, "partner", [name])
    id = request(f"/functions/{name}?wait=false", b'[1, "a"]', limited)["id"]
    in_backoff(group.client, id)
    assert LINE in request(f"/calls/{id}")["traceback"]
    assert request(f"/calls/{id}", token=limited).keys() & {"error", "traceback"} == {"error"}


def test_a_job_with_a_huge_exception_has_its_traceback_and_arguments(group):
    future = ray_sched.function(raise_large).enqueue(17)
    future.exception(WAIT_S)
    [job] = group.client.jobs(search=future.id)
    assert "in raise_large" in job.traceback and job.arguments == "17"
