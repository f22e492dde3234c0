"""Whatever arrives at a port, the program behind it goes on serving, and answers each request once.

`make fuzz SECONDS=600` does the same for longer. What fails is written to tests/fuzz/corpus, which each run
sends again.
"""

from __future__ import annotations

import itertools
import json
import os
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any, Final

import pytest
from hypothesis import HealthCheck, Phase, given, seed, settings

from tests.addresses import new_address
from tests.fuzz.inputs import Input, any_input
from tests.fuzz.targets import TARGETS, Target

pytestmark = [pytest.mark.nightly, pytest.mark.slow]

SECONDS: Final = float(os.environ.get("FUZZ_SECONDS", "1"))
"""For each target."""
FIRST_SEED: Final = int(os.environ.get("FUZZ_SEED", "1"))
CORPUS: Final = Path(__file__).with_name("corpus")


@pytest.fixture(scope="module", params=TARGETS)
def target(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Target]:
    with closing(TARGETS[request.param](new_address(), tmp_path_factory.mktemp("fuzz"))) as target:
        yield target


def play(target: Target, sent: Input) -> None:
    for port, frames in sent:
        target.send(port, frames)
    target.check()
    assert not target.errors, "\n".join(target.errors)


def corpus(target: Target) -> list[Any]:
    """Return the faults that were found, each with its input.

    Ports are numbers in `target.ports`: some of them differ by start.
    """
    file = CORPUS / f"{target.corpus}.json"
    found: list[Any] = json.loads(file.read_text()) if file.exists() else []
    return found


def test_what_failed_once_is_sent_again(target: Target) -> None:
    for entry in corpus(target):
        sent = [
            (target.ports[port], [bytes.fromhex(frame) for frame in frames])
            for port, frames in entry["input"]
        ]
        try:
            play(target, sent)
        except AssertionError as error:
            raise AssertionError(entry["fault"]) from error


@pytest.mark.timeout(300 + 10 * SECONDS)
@pytest.mark.filterwarnings("ignore:Generating overly large repr")
def test_any_bytes_at_any_port(target: Target) -> None:
    failed: list[Input] = []
    end = time.monotonic() + SECONDS
    for number in itertools.count(FIRST_SEED):

        @seed(number)
        @settings(
            max_examples=target.examples,
            database=None,
            deadline=None,
            suppress_health_check=list(HealthCheck),
            phases=[Phase.generate],
        )
        @given(any_input(target.ports))
        def fuzz(sent: Input) -> None:
            try:
                play(target, sent)
            except BaseException:
                failed[:] = [sent]
                target.restart()
                raise

        try:
            fuzz()
        except BaseException as error:
            keep(target, failed[0], f"seed {number}: {type(error).__name__}: {error}"[:500])
            raise
        if time.monotonic() > end:
            return


def keep(target: Target, sent: Input, fault: str) -> None:
    places = [(target.ports.index(port), [frame.hex() for frame in frames]) for port, frames in sent]
    lines = [json.dumps(entry) for entry in [*corpus(target), {"fault": fault, "input": places}]]
    (CORPUS / f"{target.corpus}.json").write_text("[\n" + ",\n".join(lines) + "\n]\n")
