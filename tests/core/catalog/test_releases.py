"""The table of releases."""

from __future__ import annotations

import itertools

import pytest

from ray_sched.core.catalog import releases
from ray_sched.core.catalog.releases import DRAINING, FAILED, KEPT, RETIRED, SERVING, ReleaseTable
from ray_sched.errors import BadMessageError
from ray_sched.wire.apps_pb2 import AppRelease, AppRequest, DeployedFunction, ReleaseSettings
from ray_sched.wire.jobs_pb2 import Schedule

_ids = map(str, itertools.count())


def start(table: ReleaseTable, app: str = "shop") -> AppRelease:
    return table.deploy(AppRequest(name=app, id=next(_ids)), 0.0)


def finish(table: ReleaseTable) -> AppRelease:
    """Let the latest release serve, and the one before it end."""
    release = table.all[-1]
    table.switch(release, [DeployedFunction(name="f")])
    for each in table.in_state(DRAINING):
        table.retire(each)
    return release


def deploy(table: ReleaseTable, app: str = "shop") -> AppRelease:
    start(table, app)
    return finish(table)


def roll_back(table: ReleaseTable, number: int = 0) -> int:
    table.roll_back(AppRequest(name="shop", id=next(_ids), number=number), 0.0)
    return finish(table).copy_of


def test_rollbacks_go_back_step_by_step_and_skip_what_was_rolled_back() -> None:
    table = ReleaseTable()
    first, _, _ = deploy(table), deploy(table), deploy(table)
    assert roll_back(table) == 2
    deploy(table)
    assert [roll_back(table), roll_back(table)] == [4, 1]
    assert table.all[-1].files == first.files
    with pytest.raises(BadMessageError, match="no previous release to roll back to: choose one of 1, 2"):
        roll_back(table)
    assert roll_back(table, 3) == 3


def test_a_later_deployment_takes_the_place_of_one_that_starts() -> None:
    table = ReleaseTable()
    deploy(table), start(table), deploy(table)
    assert [each.state for each in table.all] == [RETIRED, FAILED, SERVING]
    assert roll_back(table) == 1


def test_a_function_belongs_to_one_app() -> None:
    table = ReleaseTable()
    shop, blog = deploy(table), deploy(table, "blog")
    assert (shop.state, blog.state) == (SERVING, FAILED)
    assert "'f' belongs to app 'shop'" in blog.error


@pytest.mark.parametrize(
    ("names", "error"), [("a", "'a' belongs to app 'shop'"), ("bb", "several schedules have the name 'b'")]
)
def test_a_declared_schedule_has_a_name_of_its_own(names: str, error: str) -> None:
    table = ReleaseTable()
    for app, own in ("shop", "a"), ("shop", "a"), ("blog", names):
        schedules = [Schedule(name=name).SerializeToString() for name in own]
        table.switch(start(table, app), [DeployedFunction(name=app, schedules=schedules)])
    assert [each.state for each in table.all] == [DRAINING, SERVING, FAILED]
    assert error in table.all[-1].error


def test_a_rollback_has_the_packages_of_the_earlier_release() -> None:
    table = ReleaseTable()
    for version in 1, 2:
        deploy(table).lock.lines.append(f"pricing=={version}")
    roll_back(table)
    assert table.all[-1].lock.lines == ["pricing==1"]


def test_files_are_removed_with_the_last_release_that_has_them() -> None:
    table = ReleaseTable()
    first, second = deploy(table), deploy(table)
    roll_back(table)
    for _ in range(KEPT):
        deploy(table)
    table.forget_old()
    assert table.end_offers(0.0) == [second.files]
    deploy(table)
    table.forget_old()
    assert table.end_offers(0.0) == [second.files, first.files]


def test_an_offer_keeps_its_files_until_it_ends_or_becomes_a_release() -> None:
    table = ReleaseTable()
    for id in ("deployed", "repeated", "withdrawn", "abandoned"):
        table.offer(id, 0.0)
    table.offer("repeated", 1.0)
    table.withdraw("withdrawn")
    assert table.deploy(AppRequest(name="shop", id="deployed"), 0.0).files == releases.LISTS + "deployed"
    table = ReleaseTable(table.serialized())
    assert table.end_offers(releases.OFFER_S) == [releases.LISTS + id for id in ("withdrawn", "abandoned")]
    assert table.has_offer("repeated") and not table.has_offer("abandoned")


def test_a_removed_app_keeps_its_number_while_it_drains() -> None:
    table = ReleaseTable()
    deploy(table), deploy(table)
    table.remove("shop")
    table.forget_old()
    assert not table.has_app("shop")
    assert deploy(table).number == 3
    table.forget_old()
    assert [each.number for each in ReleaseTable(table.serialized()).all] == [3]


@pytest.mark.parametrize(
    ("wrong", "error"),
    [
        ({"modules": []}, "name the modules"),
        ({"modules": ["shop/tasks.py"]}, "use a dotted name"),
        ({"setup": "django.setup"}, "must be MODULE:FUNCTION"),
        ({"env": {"A=B": "secret"}}, "without '='"),
        ({"min_executors": 3, "max_executors": 2}, "minimum <= maximum"),
        ({"timeout_s": float("nan")}, "timeout_s"),
    ],
)
def test_wrong_settings_say_what_is_allowed(wrong: dict[str, object], error: str) -> None:
    with pytest.raises(BadMessageError, match=error):
        releases.check_settings(ReleaseSettings(**{"modules": ["shop"], "timeout_s": 1, **wrong}))


@pytest.mark.parametrize(("minimum", "replicas", "least"), [(0, 1, 0), (1, 1, 1), (0, 2, 2), (3, 2, 3)])
def test_a_setup_alone_does_not_raise_the_minimum_of_an_app(minimum: int, replicas: int, least: int) -> None:
    settings, functions = ReleaseSettings(min_executors=minimum), [DeployedFunction(replicas=replicas)]
    assert releases.least_executors(AppRelease(settings=settings, functions=functions)) == least


def test_drafts_replace_each_other_and_push_out_no_release() -> None:
    def start_draft() -> AppRelease:
        return table.deploy(
            AppRequest(name="shop", id=next(_ids), settings=ReleaseSettings(is_draft=True)), 0.0
        )

    table = ReleaseTable()
    kept = [deploy(table).number for _ in range(KEPT)]
    for _ in range(2 * KEPT):
        start_draft()
        assert not table.expecting_next(0.0)
        serving = finish(table)
        table.fail(failed := start_draft(), "SyntaxError")
        table.forget_old()
        assert [each.number for each in table.all] == [*kept, serving.number, failed.number]
    assert (table.expecting_next(0.0), table.expecting_next(releases.SPARE_S)) == ([failed], [])
    assert roll_back(table) == kept[-1]


def test_a_release_with_the_outbox_keeps_an_executor_for_its_sweeps() -> None:
    release = AppRelease(settings=ReleaseSettings(min_executors=0))
    assert releases.least_executors(release) == 0
    release.django.has_outbox = True
    assert releases.least_executors(release) == 1
