"""Async functions of several programs on the same executors."""

import pytest

from tests.programs.conftest import Program

MAIN = """
import asyncio, pathlib, time
import helper, ray_sched


def own():
    import helper

    return helper.NAME + pathlib.Path("name").read_text()


async def later():
    await asyncio.sleep(0.05)
    return own()


async def steps():
    return {each for _ in range(5) for each in await asyncio.gather(later(), later())}


def plain():
    time.sleep(0.02)
    return {own()}


with ray_sched.connect() as client:
    client.set("async programs").add(helper.NAME)
    while len(client.set("async programs")) < 2:
        time.sleep(0.01)
    futures = [client.submit(plain if number % 10 == 9 else steps) for number in range(60)]
    print(*{each for future in futures for each in future.result(60)})
"""


@pytest.mark.cluster
@pytest.mark.slow
def test_each_task_has_the_modules_and_the_folder_of_its_program(group, tmp_path):
    first, second = (Program(tmp_path / name, group) for name in "ab")
    for program in (first, second):
        name = program.folder.name
        program.write({"main.py": MAIN, "helper.py": f"NAME = {name!r}", "name": name})
    with first.start() as process:
        assert second.run() == "bb\n"
        assert process.communicate(timeout=120) == ("aa\n", "")
