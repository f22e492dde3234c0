"""Write a year of sales as Parquet files, and add up the revenue of each shop in a pipeline of futures.

python parquet.py [FOLDER]

The tables stay on the executors' nodes: only the totals are sent to this program. With several nodes, pass
a folder on a shared file system.
"""

# pyright: basic

import sys
import tempfile
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

import ray_sched

ROWS = 100_000
SHOPS = ["Lima", "Oslo", "Pune"]


def write(folder: Path, month: int) -> Path:
    """Write the sales of a month. Some have no price."""
    random = np.random.default_rng(month)
    sales = {
        "shop": random.choice(SHOPS, ROWS),
        "items": random.integers(1, 10, ROWS),
        "cents": pa.array(random.integers(100, 5000, ROWS), mask=random.random(ROWS) < 0.05),
    }
    path = folder / f"sales-{month:02}.parquet"
    pq.write_table(pa.table(sales), path)
    return path


def clean(sales: pa.Table) -> pa.Table:
    priced = sales.drop_null()
    revenue = priced["items"].to_numpy() * priced["cents"].to_numpy()
    return pa.table({"shop": priced["shop"], "revenue": revenue})


def by_shop(*tables: pa.Table) -> pa.Table:
    sums = pa.concat_tables(tables).group_by("shop").aggregate([("revenue", "sum")])
    return pa.table({"shop": sums["shop"], "revenue": sums["revenue_sum"]})


def main(folder: Path) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    with ray_sched.start() as client:
        months = []
        for month in range(1, 13):  # nothing blocks: each call starts when its input is ready
            path = client.submit(write, folder, month)
            sales = client.submit(pq.read_table, path)
            months.append(client.submit(by_shop, client.submit(clean, sales)))
        year = client.submit(by_shop, *months).result()
    for row in year.sort_by("shop").to_pylist():
        print(row["shop"], row["revenue"])


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        main(Path(sys.argv[1] if sys.argv[1:] else temporary).resolve())
