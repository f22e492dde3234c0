from __future__ import annotations

import zoneinfo
from collections.abc import Iterator
from datetime import datetime
from importlib import resources
from pathlib import Path

import pytest

from ray_sched.core.jobs import cron as cron_module
from ray_sched.core.jobs.cron import Cron
from ray_sched.errors import BadMessageError


def unix_s(text: str) -> float:
    return datetime.fromisoformat(f"2027-{text}").timestamp()


@pytest.mark.parametrize(
    ("expression", "start", "times"),
    [
        # The clocks go from 2:00 to 3:00.
        ("30 2 * * *", "03-27 12:00+01:00", ["03-28 03:00+02:00", "03-29 02:30+02:00"]),
        ("0 30 2 * * *", "03-27 12:00+01:00", ["03-28 03:00+02:00", "03-29 02:30+02:00"]),
        ("*/20 2 * * *", "03-27 12:00+01:00", ["03-28 03:00+02:00", "03-29 02:00+02:00"]),
        ("0 2,3 * * *", "03-27 12:00+01:00", ["03-28 03:00+02:00", "03-29 02:00+02:00"]),
        ("30 * * * *", "03-28 01:00+01:00", ["03-28 01:30+01:00", "03-28 03:30+02:00"]),
        # They go from 3:00 to 2:00.
        ("30 2 * * *", "10-30 12:00+02:00", ["10-31 02:30+02:00", "11-01 02:30+01:00"]),
        ("30 2 * * *", "10-31 02:10+01:00", ["11-01 02:30+01:00"]),
        ("0 */2 * * *", "10-31 01:00+02:00", ["10-31 02:00+02:00", "10-31 04:00+01:00"]),
        ("30 * * * *", "10-31 02:00+02:00", ["10-31 02:30+02:00", "10-31 02:30+01:00", "10-31 03:30+01:00"]),
        ("30 0-23 * * *", "10-31 02:45+02:00", ["10-31 02:30+01:00", "10-31 03:30+01:00"]),
    ],
)
def test_a_change_of_the_clocks(expression: str, start: str, times: list[str]) -> None:
    cron, at = Cron(expression, "Europe/Berlin"), unix_s(start)
    assert [at := cron.after(at) for _ in times] == [*map(unix_s, times)]


def test_the_default_is_utc() -> None:
    assert Cron("0 4 * * *", "").after(unix_s("07-01 00:00+00:00")) == unix_s("07-01 04:00+00:00")


@pytest.mark.parametrize(
    ("expression", "latest"),
    [("* * * * * *", "09-09 09:09:09"), ("*/5 * * * *", "09-09 09:05"), ("0 0 1 1 *", "01-01 00:00")],
)
def test_the_latest_missed_time(expression: str, latest: str) -> None:
    first, until = unix_s("01-01 00:00+00:00"), unix_s("09-09 09:09:09.500+00:00")
    assert Cron(expression, "").latest(first, until) == unix_s(f"{latest}+00:00")


@pytest.mark.parametrize("expression", ["", "* * * *", "61 * * * *", "0 0 30 2 *", "*/0 * * * *", "@reboot"])
def test_a_wrong_expression(expression: str) -> None:
    with pytest.raises(BadMessageError, match="is not a cron expression"):
        Cron(expression, "")


@pytest.mark.parametrize(
    ("expression", "times"),
    [
        ("@hourly", ["07-01 13:00", "07-01 14:00"]),
        ("@daily", ["07-02 00:00", "07-03 00:00"]),
        ("@midnight", ["07-02 00:00"]),
        ("@weekly", ["07-04 00:00", "07-11 00:00"]),
        ("@MONTHLY", ["08-01 00:00", "09-01 00:00"]),
        ("0 9 * Aug,dec MON", ["08-02 09:00", "08-09 09:00"]),
        ("0 9 * * sat-sun", ["07-03 09:00", "07-04 09:00", "07-10 09:00"]),
        ("0 9 * * 7", ["07-04 09:00"]),
        ("0 9 5 * fri", ["07-02 09:00", "07-05 09:00", "07-09 09:00"]),  # the day or the weekday
        ("0 9 */2 * fri", ["07-09 09:00", "07-23 09:00"]),  # with a star, both
        ("0 9 * * mon#1", ["07-05 09:00", "08-02 09:00"]),
        ("*/45 * * * *", ["07-01 12:45", "07-01 13:00"]),
        ("*/60 * * * *", ["07-01 13:00", "07-01 14:00"]),
        ("0 5/24 * * mon-fri/2", ["07-02 05:00", "07-05 05:00"]),
    ],
)
def test_the_spelling_of_crontab(expression: str, times: list[str]) -> None:
    cron, at = Cron(expression, ""), unix_s("07-01 12:00+00:00")  # a Thursday
    assert [at := cron.first_after(at) for _ in times] == [unix_s(f"{each}+00:00") for each in times]


@pytest.mark.parametrize("expression", ["@yearly", "@annually"])
def test_a_yearly_time(expression: str) -> None:
    new_year = unix_s("01-01 00:00+00:00")
    assert Cron(expression, "").after(new_year) == new_year + 365 * 86_400


@pytest.mark.parametrize(
    "expression",
    ["*/90 * * * *", "*/90 * * * * *", "0 */36 * * *", "0 0 1,*/45 * *", "0 0 1 */18 *", "0 0 * * */8",
     "10-20/30 * * * *", "0 0 * * mon-wed/4", "5/90 * * * *"],
)  # fmt: skip
def test_a_step_that_is_longer_than_its_range(expression: str) -> None:
    with pytest.raises(BadMessageError, match="cannot mean every"):
        Cron(expression, "").first_after(0)


@pytest.mark.parametrize("timezone", ["Berlin", "Europe", "/UTC", "x" * 300])
def test_a_wrong_time_zone(timezone: str) -> None:
    with pytest.raises(BadMessageError, match="is not a time zone"):
        Cron("* * * * *", timezone)


@pytest.fixture
def system_zones(tmp_path: Path) -> Iterator[Path]:
    """The system's folder of time zones. There, Tokyo has the rules of UTC."""
    (tmp_path / "Asia").mkdir()
    (tmp_path / "Asia/Tokyo").write_bytes(resources.files("tzdata").joinpath("zoneinfo/UTC").read_bytes())
    before = zoneinfo.TZPATH
    zoneinfo.reset_tzpath([tmp_path])
    cron_module._zone.cache_clear()
    yield tmp_path
    zoneinfo.reset_tzpath(before)
    cron_module._zone.cache_clear()


@pytest.mark.parametrize(
    ("release", "offset"), [("2019c", "+09:00"), ("unknown", "+09:00"), (None, "+09:00"), ("2999a", "+00:00")]
)
def test_the_newer_rules_of_a_time_zone_win(system_zones: Path, release: str | None, offset: str) -> None:
    if release is not None:
        (system_zones / "tzdata.zi").write_text(f"# version {release}\n")
    at = Cron("0 9 * * *", "Asia/Tokyo").after(unix_s("07-01 12:00+00:00"))
    assert at == unix_s(f"07-02 09:00{offset}")
