"""Dask and xarray read and write files, with a client as their scheduler."""

import pytest

from tests.programs.conftest import CONNECT, PACKAGES

pytestmark = [pytest.mark.nightly, pytest.mark.cluster]

START = CONNECT + """
import dask, dask.array as da, numpy as np

values = np.arange(1.0, 2401).reshape(24, 100)
blocks = da.from_array(values, chunks=(2, 100)) + 0
"""  # fmt: skip


@pytest.fixture
def run(program):
    def run(code):
        program.write({"main.py": START + code})
        return program.run(PYTHONPATH=str(PACKAGES)).splitlines()

    return run


def test_tasks_share_the_chunks_of_zarr(run):
    assert run("""
import threading, zarr

def target(name):
    return zarr.open(name, mode="w", shape=values.shape, chunks=(12, 100), dtype="f8")

targets = [target(name) for name in "abcd"]
da.store(blocks, targets[0], scheduler=client)
da.store(blocks, targets[1], lock=threading.Lock(), compute=False).compute(scheduler=client)
with dask.config.set(scheduler=client):
    da.store(blocks, dask.delayed(targets[2]))
    stored = da.store(blocks, targets[3], return_stored=True).compute()
print([int((each[:] != values).sum()) for each in (*targets, stored)])
""") == ["[0, 0, 0, 0, 0]"]  # fmt: skip


@pytest.mark.parametrize("engine", ["h5netcdf", "scipy"])
def test_xarray_writes_and_reads_netcdf(run, engine):
    assert run(f"""
import xarray as xr

data = xr.Dataset(dict(a=(("y", "x"), blocks), b=(("y", "x"), -blocks)))
right, options = data.compute(scheduler="sync"), dict(engine={engine!r})
data.to_netcdf("a.nc", compute=False, **options).compute(scheduler=client)
with dask.config.set(scheduler=client):
    with xr.open_dataset("a.nc", chunks=dict(y=4), **options) as opened:
        opened.to_netcdf("b.nc", **options)
    data[["a"]].to_netcdf("a.nc", **options)  # no executor has it open
    data[["b"]].to_netcdf("a.nc", mode="a", **options)
    xr.save_mfdataset([data, data], ["c.nc", "d.nc"], **options)
print(*[xr.load_dataset(name + ".nc", **options).identical(right) for name in "abcd"])
""") == ["True True True True"]  # fmt: skip


def test_executors_read_netcdf_at_the_same_time(run):
    assert run("""
import xarray as xr
from ray_sched.client.graphs.tasks import TaskPickler

xr.Dataset(dict(a=(("y", "x"), values))).to_netcdf("a.nc", engine="h5netcdf")
opened = xr.open_dataset("a.nc", chunks=dict(y=4), engine="h5netcdf")
print(TaskPickler().dumps(dict(opened.a.data.dask), [], {}).locks)
print(opened.a.sum().compute(scheduler=client).item() == values.sum())
""") == ["set()", "True"]  # fmt: skip


def test_data_frames_share_a_file_of_hdf(run):
    assert run("""
import dask.dataframe as dd, pandas as pd

table = pd.DataFrame({"value": values[0]})
frame = dd.from_pandas(table, npartitions=8)
frame.to_hdf("a.h5", "/part*", scheduler=client)
with dask.config.set(scheduler=client):
    frame.to_hdf("b.h5", "/part*")
    frame.to_hdf("c.h5", "/part")
    print(*[dd.read_hdf(name + ".h5", "/part*").compute().equals(table) for name in "abc"])
""") == ["True True True"]  # fmt: skip


def test_only_the_tasks_of_to_sql_that_insert_rows_count_as_appending(run):
    assert run("""
import dask.dataframe as dd, pandas as pd
from ray_sched.client.graphs.tasks import TaskPickler

frame = dd.from_pandas(pd.DataFrame({"value": values[0]}), npartitions=3)
graph = frame.to_sql("table", "sqlite:///a.db", compute=False).dask
appending = [key for key, task in dict(graph).items() if TaskPickler().dumps(task, [], {}).appends]
print(sorted(dask.utils.key_split(key) for key in appending))
""") == ["['to_sql', 'to_sql', 'to_sql', 'to_sql_chunk']"]  # fmt: skip


def test_tasks_read_the_data_sets_of_h5py(run):
    lines = run("""
import h5py, io

def is_read(file, **options):
    return (da.from_array(file["a"], chunks=(5, 100), **options).compute(scheduler=client) == values).all()

with h5py.File("a.h5", "w") as file:
    file["a"] = values
    print(is_read(file))
with h5py.File("a.h5") as file:
    print(is_read(file), is_read(file, lock=True))
h5py.File("a.h5", "w").close()  # no executor has it open
with h5py.File(io.BytesIO(), "w") as file:
    file["a"] = values
    try:
        is_read(file)
    except ray_sched.errors.BadMessageError as error:
        print(error)
""")  # fmt: skip
    assert lines[:2] == ["True", "True True"] and "read it into an array" in lines[2]


def test_what_cannot_be_written_is_refused(run):
    lines = run("""
import io, xarray as xr, zarr

data = xr.Dataset(dict(a=(("y", "x"), blocks)))
archive = zarr.storage.ZipStore("a.zip", mode="w")
dask.config.set(scheduler=client)
for write in (
    lambda: da.store(blocks, zarr.zeros(values.shape, chunks=(12, 100))),
    lambda: data.to_zarr(zarr.storage.MemoryStore(), consolidated=False),
    lambda: da.store(blocks, np.memmap("a.bin", "f8", "w+", shape=values.shape)),
    lambda: da.store(blocks, zarr.zeros(values.shape, store=archive)),
    lambda: data.to_netcdf(io.BytesIO(), engine="h5netcdf"),
    lambda: data.to_netcdf(engine="scipy"),
    lambda: da.to_hdf5("a.h5", "/a", blocks),
):
    try:
        print("written:", write())
    except ray_sched.errors.BadMessageError as error:
        print(error)
""")  # fmt: skip
    advice = ["use the array that compute returns"] * 3 + ['scheduler="threads"'] * 4
    assert [line for line, text in zip(lines, advice, strict=True) if text not in line] == []
