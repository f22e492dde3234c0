"""Dask's collections with a client as their scheduler. Dask's synchronous scheduler has the right answers."""

import concurrent.futures
import contextlib
import gc
import glob
import io
import operator
import os
import pickle
import queue
import re
import shutil
import signal
import tempfile
import threading
import time
from importlib.util import find_spec

import dask
import dask.array as da
import dask.bag as db
import fsspec
import numpy as np
import partd
import pytest
from dask.callbacks import Callback
from dask.diagnostics import ProgressBar
from dask.graph_manipulation import bind, clone
from dask.utils import SerializableLock

import ray_sched
from ray_sched.client.graphs import computing, tasks
from ray_sched.client.graphs.locks import JoinedLocks
from ray_sched.errors import BadMessageError, ExecutorDiedError
from ray_sched.runtime import nesting
from tests.programs.conftest import CONNECT, HOST, PACKAGES, results_here
from tests.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.cluster]


@pytest.fixture
def client(group):
    if results_here():
        gc.collect()  # errors of earlier tests refer to their futures
    with ray_sched.connect(group) as client:
        yield client


@pytest.mark.nightly
def test_arrays(client):
    x = da.from_array(np.arange(360_000.0).reshape(600, 600), chunks=200)
    arrays = (x + x.T).sum(), x.rechunk((600, 100))[::7].mean(axis=0), x @ x, x, x.map_blocks(lambda b: -b)
    computed = dask.compute(*arrays, scheduler=client)
    for ours, right in zip(computed, dask.compute(*arrays, scheduler="sync"), strict=True):
        np.testing.assert_array_equal(ours, right, strict=True)
    assert x.sum().compute(scheduler=client) == x.sum().compute(scheduler="sync")


def test_persist_and_the_configured_scheduler(client):
    with dask.config.set(scheduler=client):
        pids = da.zeros(40_000, chunks=10_000).map_blocks(lambda block: block + os.getpid()).persist()
        assert (pids - pids.mean()).sum().compute() == pytest.approx(0)
    assert os.getpid() not in pids.compute(scheduler="sync")


def test_persisted_parts_stay_on_their_machine_until_they_are_dropped(client, tmp_path):
    eventually(lambda: not results_here(), "those of other tests are freed")
    make = noting(tmp_path / "attempts", lambda _: np.ones(50_000))
    blocks = [da.from_delayed(make(number), (50_000,), float) for number in range(4)]
    ones = da.concatenate(blocks).persist(scheduler=client)
    again = ones.persist(scheduler=client)
    assert (ones + again).sum().compute(scheduler=client) == 400_000
    assert client.submit(lambda array: array.sum().compute(scheduler="sync"), ones).result() == 200_000
    futures = [task.func.source for task in ones.dask.values()]
    assert len(results_here()) == 4 and not any(future.large.is_read for future in futures)
    assert (
        ones.sum().compute(scheduler="threads") == pickle.loads(pickle.dumps(ones)).sum().compute() == 200_000
    )
    da.assert_eq(ones, np.ones(200_000), scheduler=client)
    assert (tmp_path / "attempts").read_text() == "++++"
    del ones, again, futures
    gc.collect()
    eventually(lambda: not results_here(), "all are freed")


def test_a_persisted_array_with_large_parts_can_be_cloned(client):
    ones = da.ones(100_000, chunks=50_000).persist(scheduler=client)
    for array in (
        clone(ones),
        clone(ones + 1) - 1,
        (clone(ones) + ones) / 2,
        bind(ones, dask.delayed(abs)(1)),
    ):
        assert [array.sum().compute(scheduler=each) for each in (client, "sync")] == [100_000] * 2
    del ones, array
    gc.collect()
    eventually(lambda: not results_here(), "all are freed")


def test_bags_and_delayed_values_are_persisted(client):
    bag, value = db.range(60_000, npartitions=2).map(str), dask.delayed(bytes)(100_000)
    bag, value, small = dask.persist(bag, value, dask.delayed(abs)(-1), scheduler=client)
    for scheduler in (client, "sync"):
        computed = dask.compute(bag.map(int).max(), value, small, scheduler=scheduler)
        assert computed == (59_999, bytes(100_000), 1)


def test_futures_are_arguments_of_tasks(client):
    large, small = client.submit(np.ones, 100_000), client.submit(abs, -2)
    nested = dask.delayed(lambda first, more: first.sum() * more["factors"][0], pure=True)
    blocks = da.ones(4, chunks=2).map_blocks(operator.mul, small, dtype=float).sum()
    values = nested(large, {"factors": [small]}), blocks, dask.delayed(small), dask.delayed(small) + blocks
    assert [each.compute(scheduler=client) for each in values] == [200_000, 8, 2, 10]
    assert not large.large.is_read
    with pytest.raises(ZeroDivisionError):
        dask.delayed(abs)(client.submit(divmod, 1, 0)).compute(scheduler=client)


@pytest.mark.parametrize("shuffle", [None, "tasks"])
def test_bags(client, shuffle, tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    numbers = db.from_sequence(range(200), npartitions=5).map(lambda x: x * x).filter(lambda x: x % 3)
    groups = numbers.groupby(lambda x: x % 7, shuffle=shuffle).starmap(
        lambda key, items: (key, sorted(items))
    )
    bags = numbers, numbers.sum(), numbers.foldby(lambda x: x % 2, operator.add), groups
    computed = dask.compute(*bags, scheduler=client)
    assert not [*tmp_path.glob("*.partd")]
    assert computed == dask.compute(*bags, scheduler="sync")


def test_an_executor_without_the_folder_of_a_shuffle_says_what_to_do(tmp_path):
    sent = pickle.dumps(tasks.ShuffleFolder(partd.Python(partd.File(str(tmp_path / "shuffle")))))
    shutil.rmtree(tmp_path / "shuffle")  # as on another machine
    with pytest.raises(FileNotFoundError, match=r"dataframe\.shuffle\.method"):
        pickle.loads(sent)


def test_a_shuffle_on_disk_appends(tmp_path):
    folder, pickler = tasks.ShuffleFolder(partd.File(str(tmp_path))), tasks.TaskPickler()
    assert [pickler.dumps(None, [], {"a": each}).appends for each in (folder, 1, folder)] == [
        True,
        False,
        True,
    ]


@pytest.mark.nightly
def test_data_frames(program):
    program.write({"main.py": CONNECT + """
import dask, dask.dataframe as dd, numpy as np, pandas as pd
from ray_sched.client.graphs import rewriting

rewriting.ShuffleFolder = None  # shuffles must not need one machine
table = pd.DataFrame({"key": np.arange(1000) * 7 % 13, "value": np.arange(1000.0)[::-1]})
frame = dd.from_pandas(table, npartitions=4)
large = dd.from_pandas(pd.concat([table] * 20, ignore_index=True), npartitions=2)
for each in (
    frame.groupby("key").value.mean(),
    frame.groupby("key").value.sum(split_out=3),
    frame.merge(frame.assign(other=frame.key * 2), on="value", broadcast=False),
    frame.set_index("value"),
    frame.shuffle("key").partitions[[1, 3]],
    frame.shuffle("key").persist(scheduler=client),
    large.abs().persist(scheduler=client) + 1,
):
    computed = each.compute(scheduler=client), each.compute(scheduler="sync")
    ours, right = [pd.DataFrame(one).reset_index(drop="key_x" in one) for one in computed]
    print(ours.sort_values([*ours], ignore_index=True).equals(right.sort_values([*ours], ignore_index=True)))
"""})  # fmt: skip
    packages = {} if find_spec("pandas") else {"PYTHONPATH": str(PACKAGES)}  # `make test-lowest` has its own
    assert program.run(**packages).split() == ["True"] * 7


def test_literals_aliases_and_nested_keys(client):
    graph = {
        "one": 1,
        "large": np.ones(100_000),
        "same": "one",
        ("sum", 0): (sum, ["one", "same", (len, "large")]),
        ("sum", 1): (np.sum, "large"),
        "alias": ("sum", 0),
        "list": ["alias", "one", "no key"],
        "pair": (divmod, "alias", 7),
        "like an error": (tuple, ["ERROR", b""]),
        "unused": (operator.truediv, 1, 0),
    }
    for keys in ("one", "alias", [], [["same", ("sum", 1)], [["list"], "pair", "pair"], "like an error"]):
        assert client(graph, keys) == dask.get(graph, keys)


def test_delayed_with_tuples_and_generators(client):
    @dask.delayed
    def count(stop):
        yield from range(stop)

    quotient, rest = dask.delayed(divmod, nout=2)(17, 5)
    nothing = dask.delayed(lambda: None)()
    total = dask.delayed(sum)(count(quotient), start=dask.delayed(next)(count(rest)))
    values = {"total": total, "others": [(rest, nothing), 5]}
    assert dask.compute(values, scheduler=client) == dask.compute(values, scheduler="sync")
    assert [*count(3).compute(scheduler=client)] == [0, 1, 2]


@pytest.mark.nightly
def test_code_of_the_script_and_of_its_modules(program):
    program.write({
        "helper.py": """
import dataclasses, threading
lock, table = threading.Lock(), []

@dataclasses.dataclass
class Box:
    content: int

def look_up(index):
    with lock:
        return Box(table[index])
""",
        "main.py": CONNECT + """
import dask, dask.bag, helper

class Own(Exception):
    pass

def scaled(box):
    return Own(box.content * factor)

helper.table = [*range(100_000)]
for factor in (2, 3):
    bag = dask.bag.from_sequence([1, 99_999], npartitions=2).map(helper.look_up).map(scaled)
    print([(type(each) is Own, *each.args) for each in bag.compute(scheduler=client)])
print(dask.delayed(helper.look_up)(5).content.compute(scheduler=client, optimize_graph=False))
print(dask.delayed(vars)(dask.delayed(helper.Box(6), traverse=False)).compute(scheduler=client))
""",
    })  # fmt: skip
    lines = ["[(True, 2), (True, 199998)]", "[(True, 3), (True, 299997)]", "5", "{'content': 6}"]
    assert program.run().splitlines() == lines


def test_a_function_computes(client):
    def total(size):
        return da.ones(size, chunks=10).sum().compute(scheduler=client)

    assert [*client.map(total, [10, 20, 30, 40])] == [10, 20, 30, 40]  # more than there are executors


def test_results_are_freed_as_they_are_used(client):
    pattern = f"/dev/shm/*/results-*-{HOST}.d/*"

    def count(array):
        return len(glob.glob(pattern))

    counts = [dask.delayed(count)(dask.delayed(np.ones)(500_000)) for _ in range(200)]
    assert 0 < dask.delayed(max)(counts).compute(scheduler=client) < 100
    eventually(lambda: not results_here(), "all are freed", details=lambda: [*map(os.stat, results_here())])


def test_a_graph_may_have_more_tasks_than_can_be_open(client, monkeypatch):
    monkeypatch.setattr(computing, "MAX_OPEN_CALLS", 3)
    graph = {("x", 0): 0} | {("x", n + 1): (operator.add, ("x", n), ("x", n // 2)) for n in range(100)}
    assert client(graph, ("x", 100)) == dask.get(graph, ("x", 100))


@pytest.mark.parametrize("error", [ZeroDivisionError, KeyboardInterrupt])
def test_an_error_and_ctrl_c_cancel_the_remaining_calls(client, tmp_path, error):
    def wait():
        (tmp_path / "started").touch()
        while not (tmp_path / "go").exists():
            time.sleep(0.01)

    def stop(pid):
        while not (tmp_path / "started").exists():
            time.sleep(0.01)
        return os.kill(pid, signal.SIGINT) if error is KeyboardInterrupt else 1 / 0

    first = dask.delayed(wait)()
    later = [dask.delayed(lambda _, path: path.touch())(first, tmp_path / f"later{n}") for n in range(20)]
    other = client.function(abs).options(delay_s=0.5)(-1)
    before = signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job ignores it
    try:
        with pytest.raises(error) as raised:
            dask.compute(later, dask.delayed(stop)(os.getpid(), dask_key_name="stop"), scheduler=client)
    finally:
        signal.signal(signal.SIGINT, before)
        (tmp_path / "go").touch()
    concurrent.futures.wait(client.calls.unfinished())
    assert not [*tmp_path.glob("later*")] and other.result() == 1
    assert error is KeyboardInterrupt or "Dask task 'stop' failed" in raised.value.__notes__


def test_keywords_are_options_of_the_calls(client, tmp_path):
    def fail_once():
        if not (tmp_path / "tried").exists():
            (tmp_path / "tried").touch()
            raise OSError
        return 1

    assert dask.delayed(fail_once)().compute(scheduler=client, retries=1, num_workers=2) == 1


def add_one(path, *locks):
    """Without a lock, tasks that run at the same time lose counts."""
    with contextlib.ExitStack() as held:
        for lock in locks:
            held.enter_context(lock)
        count = len(path.read_text())
        time.sleep(0.03)
        path.write_text("+" * (count + 1))


@pytest.mark.parametrize("make", [SerializableLock, threading.Lock, threading.RLock])
def test_a_lock_holds_for_all_executors_and_graphs(client, tmp_path, make):
    lock, path = make(), tmp_path / "count"
    path.touch()
    graphs = [[dask.delayed(add_one)(path, given) for _ in range(8)] for given in (lock, dask.delayed(lock))]
    with concurrent.futures.ThreadPoolExecutor() as threads:
        assert len([*threads.map(lambda graph: dask.compute(graph, scheduler=client), graphs)]) == 2
    assert path.read_text() == "+" * 16


def test_a_task_may_have_several_locks(client, tmp_path):
    locks, paths = [SerializableLock(), threading.Lock()], [tmp_path / "a", tmp_path / "b"]
    for path in paths:
        path.touch()

    def add_to_both(locks):
        for path in paths:
            add_one(path, *locks)

    def task_for(number):
        return [(add_one, paths[0], locks[0]), (add_one, paths[1], locks[1]), (add_to_both, locks)][
            number % 3
        ]

    graph = {("count", number): task_for(number) for number in range(18)}
    client(graph, [*graph])
    assert [path.read_text() for path in paths] == ["+" * 12] * 2


def test_locks_are_joined_only_after_their_calls_have_ended():
    joined, waits = JoinedLocks(), []
    given = ["a"], ["b"], ["b", "c"], ["c", "a"], ["b"], ["d"]
    names = [joined.name_for({*each}, lambda each=each: waits.append(each)) for each in given]
    assert names == ["a", "b", "b", "a", "a", "d"] and waits == [["c", "a"]]


@pytest.mark.nightly
def test_a_lock_ends_with_its_executor(client, tmp_path):
    def die(lock):
        lock.acquire()
        os._exit(1)

    lock, path = SerializableLock(), tmp_path / "count"
    path.touch()
    with pytest.raises(ExecutorDiedError):
        dask.delayed(die)(lock).compute(scheduler=client, retries=0)
    dask.delayed(add_one)(path, lock).compute(scheduler=client)
    assert path.read_text() == "+"


def test_only_the_write_of_a_block_has_the_lock(client, tmp_path):
    def meet(block, block_id=None):
        (tmp_path / f"started{block_id[0]}").touch()
        while len([*tmp_path.glob("started*")]) < 2:
            time.sleep(0.01)
        return block + 1

    class Folder:
        def __setitem__(self, index, block):
            (tmp_path / f"block{index[0].start}").write_text(str(block))

    blocks = da.arange(4, chunks=2).map_blocks(meet, meta=np.array([0])) * 2
    da.store(blocks, Folder(), scheduler=client, time_limit_s=120)
    assert [(tmp_path / name).read_text() for name in ("block0", "block2")] == ["[2 4]", "[6 8]"]


def test_a_task_cannot_pass_on_a_lock_of_threads(client):
    with pytest.raises(Exception, match=r"cannot pickle '_thread\.lock'"):
        dask.delayed(lambda lock: lock)(threading.Lock()).compute(scheduler=client)


class Wrapper:
    def __init__(self, content):
        self.content = content

    def __setitem__(self, index, block):
        self.content[index if type(self.content) is np.ndarray else str(index)] = block


class AsLists(Wrapper):
    def __setitem__(self, index, block):
        self.content[0] = block.tolist()


class AsNumbers(Wrapper):
    def __setitem__(self, index, block):
        self.content.update(enumerate(block.tolist(), index[0].start))


IN_MEMORY = Wrapper(np.zeros(4)), Wrapper({}), AsLists({}), AsLists(np.empty(1, object)), AsNumbers({})


@pytest.mark.parametrize("target", [np.ones(4), dask.delayed(np.ones)(4), *IN_MEMORY])
def test_a_write_to_a_copy_is_refused(client, target):
    with pytest.raises(BadMessageError, match="only to a copy: use the array that compute returns"):
        da.store(da.ones(4, chunks=2), target, scheduler=client)


def test_the_file_system_in_memory_is_refused(client):
    with pytest.raises(BadMessageError, match="memory:// with your program: use a path"):
        db.from_sequence("ab").to_textfiles("memory://refused/*.txt", scheduler=client)


@pytest.mark.nightly
def test_all_executors_hash_alike_and_restarted_ones_too(client, tmp_path):
    def meet():
        (tmp_path / str(os.getpid())).touch()
        while len([*tmp_path.iterdir()]) < 3:
            time.sleep(0.01)
        return hash("text")

    assert isinstance(client.submit(os._exit, 1).exception(), ExecutorDiedError)
    assert len({each.result() for each in [client.submit(meet) for _ in range(3)]}) == 1


def noting(path, end):
    """Return a task that notes each attempt in a file, and calls `end` with its number."""

    def attempt(*ignored):
        with path.open("a") as file:
            file.write("+")
        return end(len(path.read_text()))

    return dask.delayed(attempt)


@pytest.mark.nightly
def test_a_task_is_repeated_after_its_executor_has_died(client, tmp_path):
    task = noting(tmp_path / "attempts", lambda number: number if number == 4 else os._exit(1))
    assert (task(SerializableLock()) + 1).compute(scheduler=client) == 5


@pytest.mark.parametrize(
    ("end", "error", "given", "options"),
    [
        (lambda _: 1 / 0, ZeroDivisionError, None, {}),
        (lambda _: os._exit(1), ExecutorDiedError, None, {"retries": 0}),
        (lambda _: os._exit(1), ExecutorDiedError, fsspec.open("log", "at"), {}),
    ],
    ids=["its own error", "no retries", "it appends"],
)
@pytest.mark.nightly
def test_a_task_is_not_repeated(client, tmp_path, end, error, given, options):
    with pytest.raises(error):
        noting(tmp_path / "attempts", end)(given).compute(scheduler=client, **options)
    assert (tmp_path / "attempts").read_text() == "+"


def test_a_lost_result_is_made_again(client, tmp_path):
    pattern = f"/dev/shm/*/results-*-{HOST}.d/*"

    def lose(array):
        for path in glob.glob(pattern):
            os.remove(path)

    ones = noting(tmp_path / "attempts", lambda _: np.ones(100_000))()
    total = dask.delayed(lambda array, _: array.sum())(ones, dask.delayed(lose)(ones))
    assert total.compute(scheduler=client) == 100_000
    assert (tmp_path / "attempts").read_text() == "++"


def test_progress_is_shown_as_for_a_map(client, monkeypatch):
    terminal = io.StringIO()
    terminal.isatty = lambda: True
    monkeypatch.setattr("sys.stderr", terminal)
    assert client({"a": 1, "b": (abs, "a"), "c": "b", "d": (abs, "c")}, "d", progress=True) == 1
    assert re.search(r"tasks +\[#+\] +4/4", terminal.getvalue())


def test_the_bars_of_dask_and_the_web_page_follow_a_graph(client, tmp_path):
    def wait(_):
        while not (tmp_path / "go").exists():
            time.sleep(0.01)

    def for_page():
        states = filter(None, [each.state() for each in client.calls.channel.answers.maps.values()])
        return [(each.function, each.done, each.total) for each in states]

    drawn, others = io.StringIO(), []
    with (
        ProgressBar(out=drawn),
        Callback(start=others.append),
        concurrent.futures.ThreadPoolExecutor() as threads,
    ):
        computed = threads.submit(client, {"a": (abs, 1), "b": (wait, "a"), "c": "b", "d": (id, "c")}, "d")
        try:
            eventually(lambda: "25% Completed" in drawn.getvalue(), "the bar has moved")
            eventually(lambda: for_page() == [("Dask graph", 1, 4)], "the client reports the graph")
        finally:
            (tmp_path / "go").touch()
        computed.result()
    assert "100% Completed" in drawn.getvalue() and not others and not for_page()


def test_the_bar_of_tqdm_follows_a_graph(client):
    drawn = io.StringIO()
    with pytest.importorskip("tqdm.dask").TqdmCallback(file=drawn):
        client({"a": (abs, 1), "b": (abs, "a")}, "b")
    assert "2/2" in drawn.getvalue()


def test_mistakes_are_named(client):
    with pytest.raises(TypeError, match="use submit"):
        client(abs, -1)
    with pytest.raises(BadMessageError, match="no task 'b'"):
        client({"a": 1}, "b")
    with pytest.raises(RuntimeError, match="Cycle"):
        client({"a": (abs, "b"), "b": (abs, "a")}, "a")
    with pytest.raises(BadMessageError, match=r"task 'a' cannot be pickled.*lock.*only a copy"):
        client({"a": (id, queue.Queue())}, "a")
    with pytest.raises(BadMessageError, match="retries"):
        client({"a": 1}, "a", retries=-1)


def test_annotations_are_options_of_their_tasks(client):
    def options(*inputs):
        header = nesting.current().requests[0].header
        return [(header.priority, header.options.num_cpus, header.options.memory), *inputs]

    with dask.annotate(priority=7, memory="10MB"):
        first = dask.delayed(options)()
    assert dask.delayed(options)(first).compute(scheduler=client, priority=1) == [(1, 0, 0), [(7, 0, 10**7)]]
    with dask.annotate(priority=lambda key: key[1]):
        blocks = da.ones(3, chunks=1).map_blocks(lambda block: block * options()[0][0], dtype=float)
    assert (blocks + 1).compute(scheduler=client, optimize_graph=False).tolist() == [1, 2, 3]


def test_other_annotations_give_a_warning(client):
    with dask.annotate(resources={"GPU": 1}):
        task = dask.delayed(abs)(-1)
    with pytest.warns(UserWarning, match="ignores the Dask annotation 'resources'"):
        assert task.compute(scheduler=client) == 1
