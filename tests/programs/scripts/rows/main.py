"""Ordinary programs, each next to the standard pool or loky: python main.py ROW."""

import logging
import multiprocessing
import os
import pathlib
import pickle
import pty
import sys
import threading
import time
import warnings
from concurrent.futures import ProcessPoolExecutor

import ray_sched

client = ray_sched.connect(timeout_s=60)
logger = logging.getLogger("shop.orders")
table = None


def in_pool(function, *arguments, **options):
    fork = multiprocessing.get_context("fork")
    with warnings.catch_warnings(), ProcessPoolExecutor(1, fork, **options) as pool:
        warnings.filterwarnings("ignore", ".*multi-threaded", DeprecationWarning)
        return pool.submit(function, *arguments).result()


def mode():
    return os.getenv("MODE", "production")


def nested_mode():
    return client.submit(mode).result()


def environment():
    from dotenv import load_dotenv

    pathlib.Path(".env").write_text("MODE=secret-mode\nLATER=1\n")
    with warnings.catch_warnings(record=True) as warned:
        warnings.simplefilter("always")
        assert client.submit(mode).result() == "production" and not warned, "nobody has the variable"
        load_dotenv(".env")
        assert client.submit(lambda: len(os.environ["PATH"])).result() and not warned, "it is inherited"
        with ray_sched.connect(env=["MODE"]) as sending:
            assert sending.submit(mode).result() == in_pool(mode) == "secret-mode"
            assert sending.submit(nested_mode).result() == "secret-mode"
            remote = sending.function(mode)
            remote().result()
            os.environ["MODE"] = "secret-test"
            assert remote().result() == "secret-test"
        with ray_sched.connect(env={"MODE": "given"}) as sending:
            assert {*sending.map(lambda _: mode(), range(50))} == {"given"}
        assert not warned
        assert [client.submit(mode).result() for _ in range(3)] == ["production"] * 3
        client.submit(lambda: client.submit(lambda: "LATER" in os.environ).result()).result()
        os.environ["IN_PATH"] = "data"
        client.submit(lambda: os.path.expandvars("$IN_PATH")).result()
    first, second, third = [str(each.message) for each in warned]
    assert "env=['IN_PATH']" in third
    assert "env=['MODE']" in first and "secret" not in first and "env=['LATER']" in second


def command_line():
    import options

    expected = 6, ["command_line", "--factor", "3"]
    assert client.submit(options.scaled, 2).result() == in_pool(options.scaled, 2) == expected


def doubled(x):
    return x * 2


class Point:
    pass


def identities(function, point):
    return function is doubled, pickle.loads(pickle.dumps((doubled, point)))[0] is doubled, function, Point


def script_functions():
    import joblib
    import numpy
    from sklearn.linear_model import Ridge
    from sklearn.model_selection import GridSearchCV
    from sklearn.pipeline import make_pipeline
    from sklearn.preprocessing import FunctionTransformer

    expected = True, True, doubled, Point
    assert client.submit(identities, doubled, Point()).result() == expected
    assert in_pool(identities, doubled, Point()) == expected
    data = numpy.arange(40.0).reshape(20, 2)
    pipeline = make_pipeline(FunctionTransformer(doubled), Ridge())
    assert client.submit(pipeline.fit, data, data[:, 0]).result()[0].func is doubled
    scores = []
    for backend in (client.joblib, lambda: joblib.parallel_config("loky")):
        search = GridSearchCV(pipeline, {"functiontransformer__func": [doubled]}, cv=2, n_jobs=2)
        with backend():
            search.fit(data, data[:, 0])
        joblib.dump(search, "search.joblib")
        scores.append(joblib.load("search.joblib").score(data, data[:, 0]))
    assert scores[0] == scores[1]
    with client.joblib():
        [fitted] = joblib.Parallel()(joblib.delayed(pipeline.fit)(data, data[:, 0]) for _ in range(1))
    joblib.dump(fitted, "fitted.joblib")


def row_of_table(index):
    return int(table[index])


def large_global():
    global table
    import joblib
    import model
    import numpy

    table = model.table = numpy.arange(15_000_000)
    tasks = [joblib.delayed(row_of_table)(index) for index in (1, -1)]
    with client.joblib():
        assert joblib.Parallel()(tasks) == [1, 14_999_999]
    assert joblib.Parallel(2, backend="loky")(tasks) == [1, 14_999_999]
    assert client.submit(model.last).result() == in_pool(model.last) == 14_999_999


def log_some():
    logging.info("below the level")
    logger.debug("order %d", 7, extra={"user": "ann"})
    library = logging.getLogger("library")
    library.addHandler(logging.NullHandler())
    library.warning("of a library")
    try:
        {}["tea"]
    except KeyError:
        logger.exception("failed")


def log_file():
    path, shape = (
        pathlib.Path("log"),
        "%(levelname)s %(name)s %(filename)s %(funcName)s:%(lineno)d %(user)s %(message)s",
    )
    logging.basicConfig(filename=path)
    logging.root.handlers[0].setFormatter(logging.Formatter(shape, defaults={"user": "-"}))
    logger.setLevel(logging.DEBUG)
    in_pool(log_some)
    expected = path.read_text()
    assert "ann order 7" in expected and "KeyError: 'tea'" in expected and "below" not in expected
    client.submit(log_some).result()
    client.submit(lambda: client.submit(log_some).result()).result()
    assert path.read_text().count("DEBUG shop.orders") == 3
    records = [line for line in path.read_text().splitlines() if not line.startswith(" ")]
    client.submit(lambda: [logging.warning("one of many") for _ in range(2000)]).result()
    assert path.read_text().count("one of many") == 2000
    assert records == 3 * [line for line in expected.splitlines() if not line.startswith(" ")], records


def thread_settings():
    import model

    expected = in_pool(model.settings, initializer=model.load)
    assert expected == (False, "inference", 7)
    outer, inner, later = (
        client.function(each, setup=model.load)
        for each in (model.outer, model.settings, model.async_settings)
    )
    assert [inner().result(), outer(inner).result(), later().result()] == [expected] * 3


def stops(x):
    breakpoint()
    return x


def debugging():
    with warnings.catch_warnings(record=True) as warned, ray_sched.connect(prints=False) as quiet:
        assert quiet.submit(stops, 1).result() == 1
    [warning] = warned
    assert "main.py" in str(warning.message) and "RAY_SCHED_DEBUG_TERMINAL" in str(warning.message)
    user, terminal = pty.openpty()
    with ray_sched.connect(env={"RAY_SCHED_DEBUG_TERMINAL": os.ttyname(terminal)}) as debugged:
        os.write(user, b"p x * 111\ncontinue\n")
        assert debugged.submit(stops, 2).result() == 2
    shown = b""
    while b"222" not in shown or b"-> " not in shown:
        shown += os.read(user, 1000)


def watch_folder():
    while not os.path.exists("stop"):
        with open(OUTPUT, "a") as output:
            print(pathlib.Path("data.txt").read_text(), file=output)
        time.sleep(0.005)


def leaves_thread():
    threading.Thread(target=watch_folder).start()


def left_thread():
    """Leave a thread in each executor. The test stops them."""
    for future in [client.submit(lambda: leaves_thread() or time.sleep(0.2)) for _ in range(3)]:
        future.result()


def other_program():
    assert {*client.map(lambda _: time.sleep(0.1) or pathlib.Path("data.txt").read_text(), range(6))} == {"b"}


OUTPUT = os.path.abspath("seen")
if __name__ == "__main__":
    globals()[sys.argv[1]]()
