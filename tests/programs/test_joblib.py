"""joblib and scikit-learn on a group, and the large arguments that their calls share.

Only the tests that need scikit-learn import it: that takes seconds, and each executor imports this module.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import multiprocessing
import os
import signal
import subprocess
import sys
import threading
import time
import weakref
from pathlib import Path

import joblib
import numpy as np
import psutil
import pytest
from joblib import Parallel, delayed

import ray_sched
from ray_sched.blobs import shared_files
from ray_sched.core.calls.destination import SHARED_VALUES
from ray_sched.core.calls.holders import folder_of_program
from ray_sched.kvs.client import KvsClient
from ray_sched.wire import ports
from tests.namespaces import ELSEWHERE
from tests.waiting import WAIT_S, eventually

pytestmark = pytest.mark.slow

SIZE = 250_000


@pytest.fixture
def client(group):
    with ray_sched.connect(group, timeout_s=60) as client, client.joblib():
        yield client


@pytest.fixture
def written(monkeypatch):
    """The sizes of the files that this process writes to shared memory."""
    sizes, write = [], shared_files.write_new
    monkeypatch.setattr(
        shared_files, "write_new", lambda parts: sizes.append(sum(map(len, parts))) or write(parts)
    )
    return sizes


def new(size=SIZE):
    return np.random.default_rng().random(size)


def gated(folder):
    """Return a function that waits until the test has made all calls, and one that ends the wait."""

    def wait():
        while not (folder / "open").exists():
            time.sleep(0.01)

    return wait, (folder / "open").touch


# --- one copy ---


@pytest.mark.nightly
def test_a_grid_search_has_one_copy_of_the_data_and_the_same_scores(client, written):
    from sklearn.linear_model import RidgeClassifier
    from sklearn.model_selection import GridSearchCV

    data = new(4 * SIZE).reshape(-1, 200)[:, :-1]
    search = GridSearchCV(RidgeClassifier(), {"alpha": [0.1, 1e3, 1e5]}, cv=3, n_jobs=-1)
    ours = search.fit(data, data[:, 0] > 0.5).cv_results_["mean_test_score"]
    assert sum(written) // data.nbytes == 1
    with joblib.parallel_config("sequential"):
        np.testing.assert_array_equal(ours, search.fit(data, data[:, 0] > 0.5).cv_results_["mean_test_score"])


@pytest.mark.parametrize("way", ["submit", "map", "map of tuples"])
def test_calls_share_an_array_and_change_only_their_own(client, written, tmp_path, way):
    array, (wait, go) = new(), gated(tmp_path)

    def add(values, x):
        wait()
        values += x
        return values[-1]

    if way == "submit":
        results = (each.result() for each in [client.submit(add, array, x) for x in range(20)])
    elif way == "map":
        results = client.map(add, itertools.repeat(array), range(20))
    else:
        results = client.map(lambda item: add(*item), [(array, x) for x in range(20)])
    go()
    assert [*results] == [array[-1] + x for x in range(20)] and len(written) == 1


def test_a_changed_array_arrives_as_it_was_at_each_call(client, tmp_path):
    array, (wait, go), futures = np.zeros(SIZE), gated(tmp_path), []
    for x in (0, 1, 1, 2, 0):
        array[12_345] = x
        futures.append(client.submit(lambda values: wait() or values.sum(), array))
    go()
    assert [each.result() for each in futures] == [0, 1, 1, 2, 0]


def test_the_tasks_of_a_batch_change_only_their_own_arrays(client):
    def add(values, same, x):
        values += x
        return same["values"][-1]

    array = np.zeros(SIZE)
    tasks = (delayed(add)(array, {"values": array}, x) for x in range(12))
    assert Parallel(batch_size=4)(tasks) == [*range(12)]


def test_the_functions_of_a_chain_change_only_their_own_arrays(client):
    add, array = client.function(lambda values, x: values.__iadd__(1)[0] + x), np.zeros(SIZE)
    chain = client.dag(lambda a, b, c: add(c, add(b, add(a, 0))))
    assert chain(array, array.copy(), array.copy()).result() == 3


def test_over_one_connection_the_data_is_one_shared_value(group, monkeypatch):
    keys, put, array = [], KvsClient.put_expiring, new()

    def noting(kvs, key, value, *rest, **links):
        keys.extend([key] * (len(value) >= array.nbytes))
        put(kvs, key, value, *rest, **links)

    monkeypatch.setattr(KvsClient, "put_expiring", noting)
    with ray_sched.connect(group) as other:
        with ray_sched.connect(f"{group}:{ports.RELAY}", timeout_s=60) as client, client.joblib():
            assert Parallel()(delayed(np.take)(array, x) for x in range(20)) == [*array[:20]]
            assert len(keys) == 1 and keys[0].startswith(SHARED_VALUES)
            other.kvs.remove(folder_of_program(client.calls.program))  # as after a restart of the store
            eventually(lambda: not other.kvs.existing(keys))
            assert client.submit(np.take, array, 1).result() == array[1]
            array = new()
            assert [client.submit(np.take, array, x).result() for x in range(9)] == [*array[:9]]
            assert len(keys) <= 4
        eventually(lambda: not other.kvs.existing(keys), "the values are freed")


def test_calls_that_share_an_array_outlive_their_client(group, tmp_path):
    array, (wait, go) = new(), gated(tmp_path)
    with contextlib.closing(ray_sched.connect(group, timeout_s=60)) as client:
        gate = client.submit(wait)
        for x in range(5):
            client.submit(lambda _, values, x: np.save(tmp_path / f"{x}", values[x]), gate, array, x)
    go()
    eventually(lambda: sum(each.stat().st_size > 128 for each in tmp_path.glob("*.npy")) == 5, "all have run")
    assert [np.load(tmp_path / f"{x}.npy") for x in range(5)] == [*array[:5]]


# --- memmaps ---


@pytest.mark.parametrize("way", ["joblib", "submit", "map", "rows", "closure", "partial"])
def test_tasks_fill_a_memmap(client, tmp_path, way):
    out = np.memmap(tmp_path / "out", float, "w+", shape=(12, 10_000))

    def fill(rows, x):
        rows[x] = x + 1

    {
        "joblib": lambda: Parallel(batch_size=3)(delayed(fill)(out, x) for x in range(12)),
        "submit": lambda: [client.submit(fill, out, x).result() for x in range(12)],
        "map": lambda: [*client.map(fill, itertools.repeat(out), range(12))],
        "rows": lambda: [*client.map(lambda row, x: row.fill(x + 1), out, range(12))],
        "closure": lambda: [*client.map(lambda x: fill(out, x), range(12))],
        "partial": lambda: [*client.map(functools.partial(fill, out), range(12))],
    }[way]()
    assert (np.arange(1, 13) == out.T).all()


def test_a_read_only_memmap_is_not_copied(client, written, tmp_path):
    np.save(tmp_path / "a.npy", array := new())
    mapped = np.load(tmp_path / "a.npy", mmap_mode="r")
    tasks = (delayed(lambda values, x: values.__iadd__(x)[0])(mapped, x) for x in range(8))
    assert Parallel(batch_size=2)(tasks) == [array[0] + x for x in range(8)] and not written


DISTANT_PROGRAM = """
import sys, joblib, numpy as np, ray_sched
from ray_sched.blobs.transfers import BlobServer

sent, serve = [], BlobServer._serve
BlobServer._serve = lambda *args: (b" get " in args[2] and sent.append(args)) or serve(*args)
array = np.random.default_rng().random(250_000)
np.save("/dev/shm/a.npy", array[::-1])
with ray_sched.connect(sys.argv[1], timeout_s=60) as client, client.joblib():
    for data in (array, np.load("/dev/shm/a.npy", mmap_mode="r")):
        taken = joblib.Parallel()(joblib.delayed(np.take)(data, x) for x in range(30))
        print(taken == [*data[:30]], len(sent))
    print(client.submit(len, np.load("/dev/shm/a.npy", mmap_mode="r+")).exception())
"""


@pytest.mark.cluster
@pytest.mark.nightly
def test_another_machine_fetches_the_data_once_and_refuses_a_writable_memmap(group, tmp_path):
    if subprocess.run(["env", *ELSEWHERE, "true"], check=False).returncode:
        pytest.skip("this user cannot create mount namespaces")
    command = [*ELSEWHERE, sys.executable, "-c", DISTANT_PROGRAM, group]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.stdout.splitlines()[:2] == ["True 1", "True 2"], done.stderr
    assert "cannot access the file /dev/shm/a.npy" in done.stdout


# --- joblib's contract ---


def test_an_error_cancels_the_tasks_that_wait(client, tmp_path):
    def task(x):
        (tmp_path / str(x)).touch()
        time.sleep(0.05)
        return 1 / x

    with pytest.raises(ZeroDivisionError):
        Parallel(pre_dispatch="all", batch_size=1)(map(delayed(task), range(5000)))
    eventually(lambda: not client.calls.unfinished(), "no call is open")
    assert len([*tmp_path.iterdir()]) < 500


@pytest.mark.parametrize("reason", ["error", "interrupt", "timeout"])
@pytest.mark.nightly
def test_an_abort_stops_all_tasks(client, tmp_path, reason, request):
    def task(x):
        (tmp_path / f"{x}-{os.getpid()}").touch()
        while x or reason != "error" or len([*tmp_path.iterdir()]) < 2:
            time.sleep(0.01)
        raise KeyError

    def interrupt():
        eventually(lambda: [*tmp_path.iterdir()], "a task runs")
        signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR2)

    if reason == "interrupt":
        before = signal.signal(
            signal.SIGUSR2, signal.default_int_handler
        )  # a shell may have us ignore SIGINT
        request.addfinalizer(lambda: signal.signal(signal.SIGUSR2, before))
        threading.Thread(target=interrupt).start()
    error = {"error": KeyError, "interrupt": KeyboardInterrupt, "timeout": multiprocessing.TimeoutError}[
        reason
    ]
    with pytest.raises(error):
        Parallel(pre_dispatch="all", timeout=0.5 if reason == "timeout" else None)(
            map(delayed(task), range(50))
        )
    eventually(lambda: not client.calls.unfinished(), "no call is open")
    endless = [int(each.name.split("-")[1]) for each in tmp_path.glob("[1-9]*")]
    eventually(lambda: not any(map(psutil.pid_exists, endless)), "the running tasks are stopped")
    assert len([*tmp_path.iterdir()]) <= 6
    eventually(lambda: client.count_executors().present == 3, "the executors are back")
    assert Parallel()(map(delayed(abs), [-1, -2])) == [1, 2]


def test_generators_give_results_early_and_an_abort_concerns_only_its_own_loop(client, tmp_path):
    wait, go = gated(tmp_path)
    tasks = [delayed(lambda: wait() or "late")(), delayed(str)("early")]
    unordered = Parallel(return_as="generator_unordered", batch_size=1)(tasks)
    assert next(unordered) == "early"
    with pytest.raises(ZeroDivisionError):
        Parallel()([delayed(divmod)(1, 0)])
    go()
    assert [*unordered] == ["late"]
    endless = Parallel(return_as="generator")(map(delayed(abs), itertools.count()))
    assert [*itertools.islice(endless, 50)] == [*range(50)]
    with pytest.warns(UserWarning, match="tasks"):
        endless.close()


def test_a_task_that_cannot_be_pickled_raises(client):
    with pytest.raises(ray_sched.BadMessageError, match="cannot be pickled"):
        Parallel(batch_size=1)(map(delayed(id), [*range(20), threading.Lock()]))


def test_nested_loops_use_threads_or_the_group(client):
    def in_threads():
        return {*Parallel(2)(delayed(os.getpid)() for _ in range(4))} == {os.getpid()}

    def on_group(x):
        with client.joblib():
            return sum(Parallel()(delayed(abs)(-x) for _ in range(3)))

    assert all(Parallel()(delayed(in_threads)() for _ in range(3)))
    assert Parallel(batch_size=1, timeout=WAIT_S)(map(delayed(on_group), range(6))) == [*range(0, 18, 3)]


@pytest.mark.nightly
def test_n_jobs_is_the_size_of_the_group_and_a_prediction_starts_no_threads(client, monkeypatch):
    from sklearn.ensemble import RandomForestClassifier

    data = new(200).reshape(-1, 2)
    forest = RandomForestClassifier(4).fit(data, data[:, 0] > 0.5)
    assert joblib.effective_n_jobs(-1) == 3
    monkeypatch.setattr(joblib._parallel_backends, "ThreadPool", None)
    assert len(forest.predict(data[:1])) == 1


# --- maps ---


def test_a_map_looks_at_its_callable_once(client, tmp_path):
    class Model:
        def __getstate__(self):
            pickled = Path(os.environ.get("PICKLED", os.devnull))
            with pickled.open("a") as file:
                file.write("+")
            return {}

        def transform(self, row):
            return len(row)

    def times_pickled(count, path):
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("PICKLED", str(path))
            assert [*client.map(Model().transform, [["word"]] * count)] == [1] * count
        return path.stat().st_size

    assert times_pickled(600, tmp_path / "many") == times_pickled(300, tmp_path / "few")


def test_a_map_keeps_no_result_that_was_taken(client):
    for result in client.map(lambda x: {x}, range(10)):
        reference = weakref.ref(result)
        del result
        assert reference() is None


def change_in_place(program, way):
    """Return the program's results, and its warnings."""
    program.copy(Path(__file__).with_name("scripts") / "changed_in_place")
    with program.start("main.py", way) as process:
        output, errors = process.communicate()
    assert process.returncode == 0, errors
    return output.splitlines(), errors


@pytest.mark.parametrize("way", ["joblib", "submit", "map", "function", "only the argument"])
@pytest.mark.nightly
def test_an_argument_does_not_undo_a_change_in_a_large_variable(program, way):
    results, warnings = change_in_place(program, way)
    assert results == ["0 0", "1 0", "1 2", "0 0"]
    assert "too large" not in warnings
