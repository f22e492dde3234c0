"""What functions print and log."""

import asyncio
import logging
import re
import sys

import pytest

import ray_sched
from tests.system.conftest import HOST
from tests.waiting import eventually

pytestmark = pytest.mark.slow


def lines(capsys):
    return [line for line in capsys.readouterr().err.splitlines() if line.startswith("[")]


def test_prints_and_logs_are_there_before_the_result(client, capsys, caplog, monkeypatch):
    def talk():
        print("one", 2)
        print("10 %\r100 %", file=sys.stderr)
        logging.getLogger("shop").info("sold")
        logging.getLogger("shop").debug("hidden")
        print("no end", end="")
        raise KeyError

    caplog.set_level(logging.INFO)
    with pytest.raises(KeyError):
        client.submit(talk).result(60)
    assert lines(capsys) == ["[talk] one 2", "[talk] 100 %", "[talk] no end"]
    assert caplog.record_tuples == [("shop", logging.INFO, "sold")]
    with monkeypatch.context() as patch:
        patch.setattr(logging.root, "handlers", [])
        client.submit(talk).exception(60)
    assert "[talk] INFO:shop:sold" in lines(capsys)
    with ray_sched.connect(HOST, prints=False) as quiet:
        assert isinstance(quiet.submit(talk).exception(60), KeyError)
    assert lines(capsys) == []


def test_lines_come_while_calls_run_and_each_has_its_own(client, capsys):
    async def halves(word):
        print(word, end=" ")
        await asyncio.sleep(0.1)
        print(word)
        await asyncio.sleep(600)

    futures, seen = [client.submit(halves, word) for word in "abcdef"], []
    eventually(lambda: seen.extend(lines(capsys)) or len(seen) == 6, "all have printed")
    assert sorted(seen) == [f"[halves] {word} {word}" for word in "abcdef"]
    assert all(future.cancel(force=True) for future in futures)


def test_no_line_of_a_map_or_a_dag_is_lost(client, capsys):
    @client.function
    def say(word):
        print(word)
        return word

    list(client.map(say, range(1500)))
    assert sorted(lines(capsys)) == sorted(f"[say] {number}" for number in range(1500))
    dag = client.dag(lambda word: say(say(word)))
    dag("twice").result(60)
    assert lines(capsys) == ["[<lambda>/say] twice"] * 2
    client.delete_dag(dag.name)


def test_a_flood_is_cut_and_counted(client, capsys):
    client.submit(lambda: [print("again") for _ in range(20_000)]).result(60)
    shown = lines(capsys)
    left_out = re.findall(r"([\d,]+) lines? omitted", "\n".join(shown))
    assert left_out
    assert shown.count("[<lambda>] again") + sum(int(each.replace(",", "")) for each in left_out) == 20_000
