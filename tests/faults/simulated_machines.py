"""The machines of the simulation of faults, with their folders of large results."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from ray_sched.blobs.reader import Ref, at_result_key, digest_of
from ray_sched.core.values.blob_names import BLOBS, COPY, REVOKED
from ray_sched.wire import answer_forms
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from tests.faults.simulated_world import Process, Work, World, require


class Machine:
    """It takes the place of `MachineBlobs` for all its executors."""

    def __init__(self, world: World, ip: str) -> None:
        self.ip = ip
        self.folder: dict[str, bytes] = {}
        self.executors: list[Any] = []
        self.was_away = False
        """Whether the Ingress has not heard of it for so long that it may count as gone."""
        self._world = world
        world.machines[ip] = self

    @property
    def has_left(self) -> bool:
        """Whether its last executors had the time to hand its results over."""
        return all(each.has_left for each in self.executors)

    @property
    def may_have_lost_results(self) -> bool:
        world = self._world
        is_disturbed = (
            world.had_faulty_messages or world.seen["the Ingress is killed"] or world.store.had_faults
        )
        return self.was_away or (
            self.has_left and bool(is_disturbed or any(e.cut_until for e in self.executors))
        )

    def add(
        self, name: str, content: bytes, makers: list[Machine], origin: str, result_key: str = ""
    ) -> bytes:
        """Write a result, and return its answer."""
        self.folder[name] = self._world.contents[name] = content
        makers.append(self)
        size = self._world.rng.choice([100_000, 5_000_000])
        ref = cb.BlobRef(name=name, size=size, machines=[self.ip], origins=[origin])
        if result_key:
            ref.result_key, ref.digest = result_key, digest_of(content)
        return answer_forms.of_blob(ref)

    def add_copy(self, name: str, content: bytes) -> bytes:
        """Write the copy of a result for the store, and return `Outcome.stored`."""
        self.folder[name + COPY] = content
        return answer_forms.of_blob(cb.BlobRef(name=name + COPY, size=100_000, machines=[self.ip]))

    def write(self, orders: Sequence[pb.BlobWrite], writer: Process, written: set[str]) -> pb.KeptBlob | None:
        """As `MachineBlobs._write`. `written` has the names that this process has written."""
        world, name = self._world, orders[0].blob.name
        if name not in written:
            if name not in self.folder:
                return pb.KeptBlob(name=name, is_missing=True)
            if world.now < max(world.store.down_until, writer.cut_until):
                return None
            world.seen["a machine stores a large result"] += 1
            for order in orders if REVOKED + name not in world.store.values else ():
                world.store.put(order.key, self.folder[name])
            written.add(name)
        return pb.KeptBlob(name=name)

    def open(self, ref: cb.BlobRef, reader: Process) -> bytes | None:
        """Return a result from here, from another machine or from the store. Raises TimeoutError."""
        world = self._world
        if ref.name not in self.folder:
            content = fetch(ref.name, ref.origins, reader) if world.has_direct_links else None
            if content is None and (content := read_stored(ref, reader)) is None:
                return None
            world.seen["a large result is copied to another machine"] += 1
            self.folder[ref.name] = content
        return self.folder[ref.name]

    def keep(self, name: str) -> pb.KeptBlob:
        store = self._world.store
        if name not in self.folder:
            return pb.KeptBlob(name=name, is_missing=True)
        if not store.full_until and self._world.rng.random() < 0.3:  # otherwise, the two hardly ever meet
            store.fill(self._world.now + 0.5)
        if self._world.now < max(store.down_until, store.full_until):
            self._world.seen["the store refuses a large result"] += 1
            return pb.KeptBlob(name=name, error="it is full")
        self._world.seen["a large result is copied to the store"] += 1
        store.put(BLOBS + name, self.folder[name])
        return pb.KeptBlob(name=name)


def fetch(name: str, origins: Any, reader: Process) -> bytes | None:
    world = reader.world
    for origin in origins:
        for server in [each for each in world.executors.values() if each.is_up and each.origin == origin]:
            if max(server.cut_until, reader.cut_until) <= world.now and name in server.machine.folder:
                return bytes(server.machine.folder[name])
    return None


def read_stored(ref: cb.BlobRef, reader: Process) -> bytes | None:
    """Raises TimeoutError."""
    world = reader.world
    if (ref.key or ref.result_key) and max(world.store.down_until, reader.cut_until) > world.now:
        raise TimeoutError
    if (content := world.store.values.get(ref.key)) is None and ref.result_key:
        content = at_result_key(Ref.of_result(ref), world.store.values.get)
        world.seen[f"a large result is {'read' if content else 'missed'} at its result key"] += 1
    return content


def check_loss(work: Work, world: World) -> None:
    """The Ingress says that a large result is gone."""
    world.seen["a large result is gone"] += 1
    was_freed = any(each.was_made_again for each in world.works.values() if work in each.inputs)
    is_lost = any(machine.may_have_lost_results for machine in work.makers)
    require(was_freed or is_lost, "a large result is lost only with its machine", work)
