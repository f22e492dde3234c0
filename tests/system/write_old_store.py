"""Writes `old_store.db.gz` for `test_old_store.py`. Run it with the package of commit 82cbf8b:

    cd FOLDER_OF_THAT_COMMIT && python - old_store.db.gz < PATH_OF_THIS_FILE

The functions are in `__main__`, so the store has their byte code, which only the same version of Python runs.
"""

from __future__ import annotations

import gzip
import sqlite3
import sys
import tempfile
from contextlib import closing
from pathlib import Path
from typing import Any

import ray_sched
from ray_sched import library

HOST = "127.0.8.21"
"""Pickled clients and the index of DAGs have the group's address."""
LARGE = b"ab" * (1 << 20)


def write(client: Any) -> None:
    square = client.function(lambda x: x * x, name="old-square")
    careful = square.options(retries=2, retry_on=(KeyError,), time_limit_s=60, priority=1)
    private = client.function(lambda x: x + 1)
    large = client.function(lambda: LARGE.count(b"a"))
    total = client.function(lambda *terms: sum(terms))
    hits, tags, cart = client.counter("old-hits"), client.set("old-tags"), client.dict("old-cart")
    shared = client.share([1, 2, 3])
    hits.add(70_000)
    tags.add("old")
    cart["apples"] = 3

    def branches(x: Any) -> Any:
        return total(square(x), private(x), total([x][0], 100))

    dag = client.dag(branches).options(retries=1)
    client.dag(branches, name="old-dag")

    def change_state() -> Any:
        hits.add(1)
        tags.add("new")
        cart["pears"] = 4
        return hits.value, tags.value, dict(cart)

    def scaled_by(factor: int) -> Any:
        return lambda x: factor * x

    functions = {
        "client": lambda: client.submit(pow, 2, 10).result(),
        "options": lambda: careful(3).result(),
        "private": lambda: private(3).result(),
        "remote-dag": lambda: dag(3).result(),
        "state": change_state,
        "shared": lambda: sum(shared),
        "library": lambda: (library().get("old-greeting"), ray_sched.library().get("old-greeting")),
        "closure": scaled_by(7),
        "large": lambda: large().result(),
        "generator": lambda: (yield 1),
    }
    for name, function in functions.items():
        client.function(function, name=f"old-{name}")
    client.put("old-greeting", "hello")
    client.put("old-objects", (careful, dag, hits))
    client.put("old-error", client.submit(lambda: {"bread": 2}["tea"]).exception())
    client.function(lambda: 1 // 0).options(key="old-failed")().exception()

    # Closures in a loop share a function without a public name. The test calls it by its generated name.
    assert [client.submit(scaled_by(factor), 2).result() for factor in range(3)] == [0, 2, 4]
    (template,) = [each for each in client._closures._known.values() if each not in (True, False)]
    client.put("old-template", template.name)


def main(target: Path) -> None:
    with tempfile.TemporaryDirectory() as folder:
        store, copy = Path(folder, "store.db"), Path(folder, "copy.db")
        client = ray_sched.start({"host": HOST, "kvs.path": str(store), "web.port": 0}, executors=2)
        write(client)
        for suffix in ("", "-wal"):  # as after a power failure: the program's end would remove shared values
            Path(f"{copy}{suffix}").write_bytes(Path(f"{store}{suffix}").read_bytes())
        client.close()
        with closing(sqlite3.connect(copy)) as database:
            # Without expiries, the file stays usable for longer than a day.
            database.executescript("DELETE FROM expiries; PRAGMA journal_mode = DELETE; VACUUM")
        target.write_bytes(gzip.compress(copy.read_bytes(), mtime=0))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
