"""Which functions with `setup` share a release, and when a release serves and ends."""

from __future__ import annotations

import pytest

from ray_sched.core.catalog.function_settings import FunctionSettings, private_name
from ray_sched.core.catalog.nameless_releases import (
    LINGER_S,
    REPLACED_S,
    Code,
    FunctionVersions,
    NamelessReleases,
)
from ray_sched.errors import BadMessageError
from ray_sched.wire import cloudburst_pb2 as cb


def body(setup: bytes = b"load", run: str = "1", files: str = "program~~ab", **variables: str) -> bytes:
    named = [
        cb.Variable(name=name, value=value.encode()) for name, value in {**variables, "run": run}.items()
    ]
    return cb.Value(setup=setup, program=files, variables=named).SerializeToString()


def add(
    table: NamelessReleases, name: str, digest: str = "1", code: bytes = body(), kind: str = "cpu"
) -> str:
    return f"{table.add(name, Code(digest, 1), code, kind)}@{kind}"


def private(digest: str, program: str = "p") -> str:
    return private_name(f"f~{digest}", FunctionSettings(replicas=1, program=program))


@pytest.mark.parametrize(
    ("name", "other", "is_shared"),
    [
        ("g", body(scale="1", more="2"), True),
        (private("1"), body(files="program~ab"), True),
        ("g", body(scale="2"), False),
        ("g", body(setup=b"other"), False),
        ("g", body(run="2"), False),
        ("g", body(files="program~~cd"), False),
        ("g", b"\x80 no message", False),
        ("f", body(scale="1"), False),
    ],
)
def test_only_functions_of_one_run_with_one_setup_share_a_release(
    name: str, other: bytes, is_shared: bool
) -> None:
    table = NamelessReleases()
    assert (add(table, "f", "1", body(scale="1")) == add(table, name, "2", other)) == is_shared


def test_a_setup_that_cannot_be_imported_is_not_shared() -> None:
    table = NamelessReleases()
    assert add(table, "f", code=body(setup=b"")) != add(table, "g", code=body(setup=b""))


def test_the_old_version_serves_until_an_executor_has_loaded_the_new_one() -> None:
    table = NamelessReleases()
    old = add(table, "f")  # it may have answered calls before its executor is known to be ready
    new = add(table, "f", "2", kind="gpu")
    table.add_owner("f", "program1")
    table = NamelessReleases(table.serialized())
    table.switch(old, ["f"])
    table.switch(new, ["g"])
    assert table.versions == {"f": FunctionVersions(old, new, ("program",))}
    assert table.replicas() == {old: {"f": 1}, new: {"f": 1}}
    assert table.is_latest("f", Code("2", 1), "gpu") and not table.is_latest("f", Code("2", 1), "cpu")
    table.switch(new, ["f"])
    table.add_owner("f", "program1")
    assert table.versions == {"f": FunctionVersions(new)}


def test_a_program_whose_version_is_replaced_while_it_loads_waits_for_the_next_one() -> None:
    table = NamelessReleases()
    old = add(table, "f")
    for digest, program in ("2", "a0"), ("3", "b0"):
        latest = add(table, "f", digest)
        table.add_owner("f", program)
    assert table.versions["f"] == FunctionVersions(old, latest, ("a", "b"))
    add(table, "f")
    assert table.versions["f"] == FunctionVersions(old)


def test_a_release_and_its_code_stay_until_its_executors_have_left() -> None:
    table = NamelessReleases()
    release = add(table, "f").partition("@")[0]
    add(table, "g")
    table.keep_public({"g"})
    assert table.forget_ended([]) == []
    table.keep_public(())
    assert table.replicas() == {} and table.forget_ended([release]) == []
    assert table.forget_ended([]) == [(release, "f"), (release, "g")] and not table.releases


def test_a_private_function_ends_after_its_calls_if_its_program_has_ended_or_replaced_it() -> None:
    table, names = NamelessReleases(), [private("1"), private("2"), private("1", "q")]
    for name in names:
        add(table, name, code=body(setup=b""))

    def left_after(idle_s: float, *ended: str) -> list[str]:
        table.end_unused(dict.fromkeys(table.releases, idle_s), ended)
        return [*table.versions]

    assert table.programs() == {"p", "q"}
    table.end_unused(dict.fromkeys(table.releases, 1e9), "pq", in_dags=names)
    assert left_after(0, "p", "q") == names
    assert left_after(LINGER_S, "q") == names[:2]
    assert left_after(REPLACED_S) == left_after(1e9) == [names[1]]


@pytest.mark.parametrize("stored", [b"[]", b"\xff", b'{"releases": {"a": []}, "versions": {}}'])
def test_a_damaged_table_is_an_error(stored: bytes) -> None:
    with pytest.raises(BadMessageError):
        NamelessReleases(stored)
