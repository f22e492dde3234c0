"""Which functions and DAGs exist while they are created and deleted."""

from __future__ import annotations

import pytest

from ray_sched.core.catalog.dag_plans import Limits
from ray_sched.core.catalog.registry import KnownDag, Registry, check_new_name
from ray_sched.errors import BadMessageError, DagExistsError, NoResourcesError, NoSuchDagError
from tests.dags import dag

DAG = dag("d", "f")


@pytest.fixture
def registry() -> Registry:
    registry = Registry(Limits(functions=3, dags=2))
    registry.add_function("f")
    return registry


def test_the_name_of_a_dag_is_reserved_while_it_is_created(registry: Registry) -> None:
    registry.begin_create(DAG)
    with pytest.raises(DagExistsError):
        registry.begin_create(DAG)
    assert not registry.has_dag("d")
    assert registry.changing_dags() == ["d"]
    registry.abort("d")
    with pytest.raises(NoSuchDagError):
        registry.dag("d")
    registry.begin_create(DAG)
    registry.commit(KnownDag(DAG))
    assert registry.dag("d").dag == DAG
    with pytest.raises(DagExistsError):
        registry.begin_create(DAG)


def test_the_name_of_a_dag_is_reserved_while_it_is_deleted(registry: Registry) -> None:
    registry.begin_create(DAG)
    registry.commit(KnownDag(DAG))
    registry.begin_delete("d")
    with pytest.raises(NoSuchDagError, match="another client"):
        registry.begin_delete("d")
    assert registry.changing_dags() == ["d"]
    registry.remove("d")
    with pytest.raises(DagExistsError, match="being deleted"):
        registry.begin_create(DAG)
    registry.end_delete("d")
    registry.begin_create(DAG)
    assert (registry.next_generation("d", 0), registry.next_generation("d", 5)) == (1, 5)


def test_a_dag_that_could_not_be_deleted_stays(registry: Registry) -> None:
    registry.begin_create(DAG)
    registry.commit(KnownDag(DAG))
    registry.begin_delete("d")
    registry.end_delete("d")
    assert registry.dags() == {"d": KnownDag(DAG)}
    registry.begin_delete("d")


def test_functions_are_listed_by_prefix(registry: Registry) -> None:
    registry.add_function("square")
    registry.add_function("sum")
    assert registry.functions("s") == ["square", "sum"]
    assert registry.functions() == ["f", "square", "sum"]


def test_the_numbers_of_functions_and_dags_are_limited(registry: Registry) -> None:
    for name in "gh":
        registry.check_capacity_for_function(name)
        registry.add_function(name)
    registry.check_capacity_for_function("f")
    with pytest.raises(NoResourcesError, match="3 functions"):
        registry.check_capacity_for_function("i")
    registry.begin_create(dag("one", "f"))
    registry.begin_create(dag("two", "f"))
    with pytest.raises(NoResourcesError, match="2 DAGs"):
        registry.begin_create(dag("three", "f"))
    registry.abort("one")
    registry.begin_create(dag("three", "f"))


def test_new_names_have_no_characters_that_break_tables_and_urls() -> None:
    for name in ("f", "größe (m²)", "module.<lambda>~1f", "données/été 1", "👨‍🔧", ""):
        check_new_name("a function", name)
    for character in "\n\r\t\0\x1b\x7f\x85\u2028\u2029":
        with pytest.raises(BadMessageError, match="a DAG cannot have the name"):
            check_new_name("a DAG", f"a{character}b")
