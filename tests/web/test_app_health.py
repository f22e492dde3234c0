"""What makes `/healthz` fail."""

from __future__ import annotations

import asyncio
from concurrent.futures import Future
from types import SimpleNamespace
from typing import Any

import pytest

from ray_sched.web.app import Health
from ray_sched.web.app_health import AppHealth
from ray_sched.wire.apps_pb2 import AppRelease

SHOP = AppRelease(app="shop", number=3, state=AppRelease.SERVING)


def answer(app: str | None, *, has_store: bool = True, silent: str = "", unserved_s: float = 0.0) -> Any:
    read: Future[None] = Future()
    if has_store:
        read.set_result(None)
    view: Any = SimpleNamespace(
        takes_calls=lambda: True,
        not_ready=lambda roles: [role for role in roles if role == silent],
        unserved_kinds=lambda: {"shop@3": unserved_s, "gpu": 1000.0},
    )
    calls: Any = SimpleNamespace(
        kvs=SimpleNamespace(get_future=lambda key: read), apps=AppHealth(lambda: [SHOP])
    )
    return asyncio.run(Health(view, calls).answer(app))


@pytest.mark.parametrize("app", [None, "shop"])
def test_a_group_without_its_store_is_unhealthy(monkeypatch: pytest.MonkeyPatch, app: str | None) -> None:
    monkeypatch.setattr("ray_sched.web.app.STORE_S", 0.01)
    assert answer(app) == {"takes_calls": True}
    assert answer(app, has_store=False) == {
        "takes_calls": False,
        "reason": "the key-value store is not responding",
    }


@pytest.mark.parametrize("role", ["scheduler", "policy"])
def test_a_group_without_one_of_its_actors_is_unhealthy(role: str) -> None:
    assert answer(None, silent=role) == {
        "takes_calls": False,
        "reason": f"the {role.title()} is not responding",
    }


def test_an_app_is_unhealthy_when_its_calls_have_long_had_no_executor() -> None:
    assert answer("shop", unserved_s=5.0) == {"takes_calls": True}  # it starts from zero
    assert "but no executor" in answer("shop", unserved_s=100.0)["reason"]
    assert answer(None, unserved_s=100.0) == {"takes_calls": True}
