"""Small stand-ins for the actors of a group, to test how the group starts and stops them."""

from __future__ import annotations

import os
import socket
import time
from pathlib import Path
from typing import Any

from ray_sched.cluster import names
from ray_sched.config import Config
from ray_sched.core.executors.executor import Address
from ray_sched.errors import PortTakenError, TimedOutError


class StandIn:
    """Logs its calls to the file `kvs.path`, which the whole group shares."""

    role = names.KVS

    def __init__(self, config: Config) -> None:
        self.config = config

    def note(self, what: str) -> None:
        with Path(self.config.kvs.path).open("a") as log:
            log.write(f"{what} {self.role}\n")

    def ready(self) -> dict[str, Any]:
        self.note("ready")
        return {"pid": os.getpid()}

    def status(self) -> dict[str, Any]:
        return {"pid": os.getpid(), "role": self.role}

    def stop(self) -> None:
        self.note("stop")


class Stats(StandIn):
    role = names.STATS


class SlowStats(Stats):
    def ready(self) -> dict[str, Any]:
        time.sleep(600)
        return {}


class Gossip(StandIn):
    role = names.GOSSIP


class Scheduler(StandIn):
    role = names.SCHEDULER


class DrainingIngress(StandIn):
    role = names.INGRESS
    running = 3

    def drain_within(self, left_s: float) -> int:
        """One call ends each time, and the first answer is an error."""
        self.running = max(0, self.running - 1)
        if self.running == 2:
            raise TimedOutError("the ingress loop did not respond")
        return self.running

    def ready(self) -> dict[str, Any]:
        self.socket = socket.create_server((self.config.host, 5000))
        return super().ready()

    def stop(self) -> None:
        super().stop()
        self.socket.close()


class Executor(StandIn):
    def __init__(self, config: Config, tid: int, kind: str, ip: str) -> None:
        super().__init__(config)
        self.role = f"executor {tid}{' gpu' if kind == 'gpu' else ''}"

    def drain(self) -> bool:
        return False


class Policy(StandIn):
    role = names.POLICY

    def unknown(self, addresses: list[Address]) -> list[Address]:
        """In each call, one more executor has reported."""
        return addresses[1:]


class BrokenPolicy(Policy):
    def ready(self) -> dict[str, Any]:
        raise PortTakenError("port 5000 is taken by somebody")


class StillbornPolicy(Policy):
    def __init__(self, config: Config) -> None:
        raise PortTakenError("port 5001 is taken by somebody else")


class SlowPolicy(Policy):
    def ready(self) -> dict[str, Any]:
        time.sleep(600)
        return {}


class DeafPolicy(Policy):
    """Starts, and then hangs."""

    def status(self) -> dict[str, Any]:
        time.sleep(600)
        return {}

    def stop(self) -> None:
        time.sleep(600)


class UntoldPolicy(Policy):
    """Never gets the status of the first executor."""

    def unknown(self, addresses: list[Address]) -> list[Address]:
        return addresses[:1]


def parts(*control: type[StandIn]) -> dict[str, str]:
    """A whole group, or one with only some of the control actors."""
    control = control or (StandIn, Stats, Policy, Scheduler, Gossip, DrainingIngress)
    return {cls.role: f"{__name__}:{cls.__name__}" for cls in control} | {"executors": f"{__name__}:Executor"}
