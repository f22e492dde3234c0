"""The Kvs actor as a plain object, without Ray."""

from __future__ import annotations

from pathlib import Path

import pytest

from ray_sched.actors.kvs import KvsActor
from ray_sched.config import Config
from ray_sched.errors import PortTakenError
from ray_sched.kvs.client import KvsClient
from tests.waiting import WAIT_S

pytestmark = pytest.mark.usefixtures("logging_kept")


def test_it_keeps_what_was_written_to_a_named_file(ip: str, tmp_path: Path) -> None:
    path = str(tmp_path / "store.db")
    config = Config().replace(host=ip, **{"kvs.path": path})
    with KvsClient(ip, ip, timeout_s=WAIT_S) as client:
        for keys in (0, 1):
            actor = KvsActor(config)
            assert actor.ready() == {"role": "kvs", "address": ip, "keys": keys, "path": path}
            client.put_bytes("k", b"v")
            assert actor.status()["puts"] == 1
            actor.stop()
            actor.stop()


def test_without_a_named_file_it_starts_empty_and_leaves_nothing(ip: str, tmp_path: Path) -> None:
    config = Config().replace(host=ip, **{"executor.runtime_dir": str(tmp_path)})
    with KvsClient(ip, ip, timeout_s=WAIT_S) as client:
        for _ in range(2):
            actor = KvsActor(config)
            assert (actor.ready()["keys"], actor.ready()["path"]) == (0, "")
            client.put_bytes("k", b"v")
            files = {path: path.stat().st_ino for path in tmp_path.iterdir()}
            with pytest.raises(PortTakenError, match="another scheduler group"):
                KvsActor(config)
            assert {path: path.stat().st_ino for path in tmp_path.iterdir()} == files != {}
            actor.stop()
            assert not list(tmp_path.iterdir())
