"""The preview of arguments identifies a job, hides secrets, and runs none of the user's code."""

from __future__ import annotations

import enum
import subprocess
import sys
from contextlib import nullcontext
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, tzinfo
from decimal import Decimal
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple
from uuid import UUID

import pytest

from ray_sched.client.functions import plain
from ray_sched.executor.run.previews import MAX_PREVIEW, in_short
from ray_sched.runtime.around import with_around
from ray_sched.runtime.served import with_settings

ID = "0b0e7c1e-5a55-4c6b-9d59-3f0c8a1d4711"
Color = enum.Enum("Color", "RED")


class Line(NamedTuple):
    article: str
    price: Decimal


@dataclass(slots=True)
class Order:
    id: int
    lines: list[Line]
    card: str = field(default="hunter2", repr=False)


@dataclass
class Masked:
    value: str

    def __repr__(self) -> str:
        pytest.fail("the user's code ran")


@dataclass(repr=False)
class Signed(Order):
    signature: str = "hunter2"


class Lazy:
    def __getattribute__(self, name: str) -> Any:
        pytest.fail("the user's code ran")


class Pin(str):
    __slots__ = ()


def of_job(*arguments: Any, **keywords: Any) -> str:
    return in_short(print, [*arguments, *keywords.values()], [*keywords], is_for_job=True)


@pytest.mark.parametrize(
    ("value", "shown"),
    [
        (UUID(ID), ID),
        (Decimal("19.90"), "19.90"),
        (date(2026, 3, 1), "2026-03-01"),
        (datetime(2026, 3, 1, 9, tzinfo=UTC), "2026-03-01 09:00:00+00:00"),
        (Color.RED, "Color.RED"),
        (Path("a/17.pdf"), "'a/17.pdf'"),
        ((1,), "(1,)"),
        ({UUID(ID): {2}}, f"{{{ID}: {{2}}}}"),
        (SimpleNamespace(id=1), "SimpleNamespace(id=1)"),
        (Order(4711, [Line("tea", Decimal(4))]), "Order(id=4711, lines=[Line(article='tea', price=4)])"),
    ],
)
def test_values_and_records_are_shown(value: Any, shown: str) -> None:
    assert of_job(value) == shown


def test_a_plain_call_gets_fewer_details() -> None:
    assert in_short(print, [[1, [2], 3, 4], UUID(ID)], ["id"]) == f"[1, <list>, 3, ...], id={ID}"


def test_secrets_stay_hidden() -> None:
    assert of_job(Masked("hunter2"), Pin("1234"), Signed(1, [])) == "<Masked>, <Pin>, Signed(id=1, lines=[])"
    shown = of_job({"X-Api-Key": "a"}, password="b", max_tokens=5)
    assert shown == "{'X-Api-Key': <hidden>}, password=<hidden>, max_tokens=5"


@pytest.mark.parametrize(
    "value",
    [
        [("Authorization", "Basic hunter2")],
        [[b"cookie", b"hunter2"]],
        "Bearer hunter2",
        "postgres://ada:hunter2" + "x" * 100 + "@db/shop",
        b"redis://:a/b@hunter2@db",
        "https://hunter2@example.org",
        "https://example.org?token=hunter2",
        *({name: ["hunter2"]} for name in ("pwd", "auth", "signing_key", "refresh_tokens")),
    ],
)
def test_secrets_in_pairs_texts_and_fields_are_hidden(value: Any) -> None:
    assert "<hidden>" in of_job(value)
    assert "hunter2" not in of_job(value)


def test_what_only_resembles_a_secret_is_shown() -> None:
    value = {"author": ("Accept", "ada"), "cache_key": "http://example.org:80/@ada?id=1"}
    assert of_job(value) == repr(value)


def test_a_job_shows_an_address_in_full_but_no_secret_at_its_end() -> None:
    address = "a" * 88 + "@example.org"
    assert [of_job(address), of_job([address])] == [repr(address), repr([address])]
    assert of_job(address + "x") == f"{address[:40]!r}..."
    for text in "a" * 50 + "?token=hunter2", "a" * 50 + "://ada:hunter2@host":
        assert "hunter2" not in of_job(text)


def test_odd_objects_neither_run_nor_fail() -> None:
    zone = type("Zone", (tzinfo,), {"utcoffset": lambda *_: pytest.fail("the user's code ran")})()
    shown = of_job(Lazy(), Order.__new__(Order), datetime(2026, 3, 1, tzinfo=zone), **{"\ud800": 1})
    assert shown == "<Lazy>, <Order>, 2026-03-01 00:00:00, ?=1"


def test_large_values_are_cut_and_leave_space_for_later_ones() -> None:
    endless: list[Any] = []
    endless += [endless] * 100_000
    assert of_job(endless, Decimal("9" * 10_000), 10**5000, id=4711).endswith("<Decimal>, <int>, id=4711")
    assert len(of_job(*["\0" * 100] * 100)) == MAX_PREVIEW


def test_a_pydantic_model_shows_what_its_repr_would() -> None:
    pydantic = pytest.importorskip("pydantic")
    hidden = {"pin": (pydantic.SecretStr, ...), "card": (str, pydantic.Field(repr=False))}
    user = pydantic.create_model("User", id=(int, ...), **hidden)
    assert of_job(user(id=7, pin="1234", card="5678")) == "User(id=7, pin=<SecretStr>)"


def test_an_attrs_class_shows_what_its_repr_would() -> None:
    attrs = pytest.importorskip("attrs")
    user = attrs.make_class("User", {"id": attrs.field(), "pin": attrs.field(repr=lambda _: "*")}, slots=True)
    assert of_job(user(7, "1234")) == "User(id=7)"


def test_an_expired_sqlalchemy_row_shows_its_key_without_a_query() -> None:
    sql, orm = pytest.importorskip("sqlalchemy"), pytest.importorskip("sqlalchemy.orm")
    columns = {"id": sql.Column(sql.Integer, primary_key=True), "card": sql.Column(sql.Text)}
    sale: Any = type("Sale", (orm.declarative_base(),), {"__tablename__": "sales", **columns})
    sale.metadata.create_all(engine := sql.create_engine("sqlite://"))
    with orm.Session(engine) as session:
        session.add(row := sale(id=4711, card="5678"))
        session.commit()
        sql.event.listen(engine, "before_cursor_execute", lambda *_: pytest.fail("a query ran"))
        assert of_job(row) == "Sale(id=4711)"
    engine.dispose()


DJANGO = """
import django, django.conf, django.db
django.conf.settings.configure(INSTALLED_APPS=["django.contrib.contenttypes"])
django.setup()
from django.contrib.contenttypes.models import ContentType
from ray_sched.executor.run.previews import in_short
django.db.models.sql.Query.get_compiler = lambda *args, **kwargs: exit("a query ran")
print(in_short(print, [ContentType.from_db("default", ["id"], [4711]), ContentType.objects.all()], [], True))
"""


def test_a_deferred_django_row_shows_its_key_without_a_query() -> None:
    pytest.importorskip("django")
    shown = subprocess.check_output([sys.executable, "-c", DJANGO], text=True)
    assert shown == "ContentType(id=4711), <QuerySet>\n"


@pytest.mark.parametrize("name", ["SOCIAL_AZUREAD_TENANT_OF_THE_SECOND_CLIENT_SECRET", "db_pass"])
def test_long_and_abbreviated_names_hide_their_secrets(name):
    assert "hunter2" not in in_short(print, [{name: "hunter2"}, "hunter2"], [name], is_for_job=True)


def log_in(user: str, password: str, tries: int) -> None: ...


class LogIn:
    __slots__ = ()

    def __call__(self, library: object, user: str, password: str, tries: int) -> None: ...


@pytest.mark.parametrize(
    "function",
    [
        plain(log_in),
        plain(with_around(log_in, lambda: nullcontext())),  # noqa: PLW0108
        plain(with_settings(log_in, 4, None, None, None)),
        lambda library, user, password, tries: None,
        LogIn(),
    ],
)
def test_a_positional_secret_is_hidden_by_the_name_of_its_parameter(function: Any) -> None:
    assert in_short(function, ["bob", "hunter2", 3], []) == "'bob', password=<hidden>, 3"
    assert in_short(function, ["bob", 3], ["tries"]) == "'bob', tries=3"


def test_a_single_secret_and_variadic_ones_are_hidden() -> None:
    assert in_short(plain(lambda api_key: None), ["hunter2"], []) == "api_key=<hidden>"
    assert "hunter2" not in in_short(plain(lambda user, *secrets: None), ["bob", "hunter2", "hunter2"], [])
