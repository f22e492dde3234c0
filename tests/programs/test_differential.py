"""Hypothesis builds small programs from parts. Their calls must give what `differential.Reference` gives.

The programs avoid the differences that docs/semantics.md lists. `EXAMPLES=500` runs more, and random ones.
"""

from __future__ import annotations

import itertools
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from hypothesis import Phase, given, note, settings
from hypothesis import strategies as st

from tests.programs.conftest import SCRIPTS, Program
from tests.programs.scripts.differential import tally

pytestmark = pytest.mark.slow

TOOLS = (SCRIPTS / "differential/tools.py").read_text()
MAIN = (SCRIPTS / "differential/main.py").read_text()
PLACES = [
    ("state", "state = {}"),
    ("tools.state", "tools.state = {}"),
    ("tools.read()", "tools.state = {}"),
    ("tools.Config.state", "tools.Config.state = {}"),
    ("Own.state", "Own.state = {}"),
    ("box.items", "box.items = {}"),
    ("read_cell()", "write_cell({})"),
    ("default()", "default.__defaults__ = ({},)"),
]
"""How a function reads its state, and how the program sets that."""
CALLABLES = [
    "work",
    "lambda a, b: work(a, b)",
    "lambda a, b: [cached(), work(a, b)]",
    "lambda a, b, steps=[work]: steps[0](a, b)",
    "tools.noting(work)",
    "Worker.of_class",
    "Worker({own})",
    "Worker({own}).__call__",
    "functools.partial(with_own, {own})",
]
SECOND_ARGUMENTS = [
    "w",
    "{'w': w}",
    "(Box(w),)",
    "other",
    "pool.stand_in('shared', w)",
    "pool.stand_in('future', w)",
]
VALUE_OF_ITS_OWN = "make('array', 10_000, 0)"
APART = ("function", "dag")
PHASES = [Phase.generate]
"""The programs are short, and shrinking one takes minutes."""
# On both sides of the limits for plain lists, short texts, and files.
VALUES = st.builds(
    "make({!r}, {}, {})".format,
    st.sampled_from(["list", "array", "box", "dict", "text", "bytes"]),
    st.sampled_from([1, 100, 101, 1000, 1001, 7000, 8192, 65_536]),
    st.integers(1, 9),
)


@st.composite
def programs(draw: st.DrawFn) -> str:
    read, write = draw(st.sampled_from(PLACES))
    lines = [write.format(draw(VALUES)), f"w, other = {draw(VALUES)}, {draw(VALUES)}"]
    changes = st.one_of(
        st.sampled_from(["change(w)", "change(other)", f"change({read})"]), VALUES.map(write.format)
    )
    for _ in range(draw(st.integers(1, 4))):
        way = draw(st.sampled_from(["submit", "map", "iterator", "function", "dag", "joblib"]))
        # Only `submit` and `map` put a function into the pickle of its arguments.
        own = draw(st.sampled_from(["make('list', 1, 0)", VALUE_OF_ITS_OWN, *["w"] * (way not in APART)]))
        function = draw(st.sampled_from(CALLABLES)).format(own=own)
        second = draw(st.sampled_from(SECOND_ARGUMENTS[: -1 if way == "joblib" else None]))
        by_keyword = way not in ("map", "iterator") and draw(st.booleans())
        arguments = f"(w,), {{'b': {second}}}" if by_keyword else f"(w, {second}), {{}}"
        count = draw(st.sampled_from([1, 2, 18] if way != "joblib" else [2]))
        lines.append(f"calls.append(pool.call({way!r}, {function}, {arguments}, {count}))")
        lines += draw(st.lists(changes, max_size=2))
    return MAIN.replace("show(state)", f"show({read})") + "\n".join(lines) + "\n"


def test_calls_give_what_they_give_in_a_copy_of_the_program(program: Program, group: str) -> None:
    numbers, examples = itertools.count(), os.environ.get("EXAMPLES")
    command = [sys.executable, Path(__file__).with_name("differential.py")]
    environment = {**os.environ, "RAY_SCHED_HOST": group}

    @settings(max_examples=int(examples or 20), derandomize=not examples, database=None, phases=PHASES)
    @given(programs())
    def compare(main: str) -> None:
        folder = str(next(numbers))
        program.write({f"{folder}/main.py": main, f"{folder}/tools.py": TOOLS})
        note(main.partition("def cached():")[2])
        assert runs.stdin is not None and runs.stdout is not None
        print(program.folder / folder, file=runs.stdin, flush=True)
        expected, got = json.loads(runs.stdout.readline())
        assert isinstance(expected, list), expected
        assert got == expected

    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=environment
    ) as runs:
        compare()


@pytest.mark.nightly
def test_random_definitions_give_the_local_results(program: Program) -> None:
    """For a longer run: DEFINITION_SEEDS=20 pytest -s --timeout 0 -k random_definitions."""
    program.copy(SCRIPTS / "differential/random_definitions.py")
    seeds = os.environ.get("DEFINITION_SEEDS")
    for seed in range(int(seeds or 1)):
        steps = 100 if seeds else 40
        print(shown := program.run("-B", "main.py", str(seed), str(steps)), end="")
        assert shown == f"0 of {steps} steps warned\n"


@pytest.mark.parametrize("seed", range(int(os.environ.get("PROGRAM_SEEDS", "1"))))
def test_random_programs_give_the_serial_results_and_load_nothing_twice(program: Program, seed: int) -> None:
    """For 5,000 steps: PROGRAM_SEEDS=50 pytest --timeout 0 -k random_programs."""
    steps = 100 if "PROGRAM_SEEDS" in os.environ else 30
    runs = []
    for way in "serial", "group":
        files = {"main.py": "random_programs.py", "tally.py": "tally.py"}
        program.write(
            {f"{way}/{name}": (SCRIPTS / "differential" / each).read_text() for name, each in files.items()}
        )
        program.write({f"{way}/rows.txt": "", f"{way}/loads.jsonl": ""})
        with program.start("-B", "main.py", str(seed), str(steps), way, cwd=program.folder / way) as process:
            shown, errors = process.communicate()
        assert (errors, process.returncode) == ("", 0)
        runs.append((shown.splitlines(), (program.folder / way / "rows.txt").read_text().count("row")))
    assert runs[1] == runs[0] and len(runs[0][0]) == steps
    loads = (program.folder / "group/loads.jsonl").read_text().splitlines()
    assert loads and tally.needless(loads) == []
