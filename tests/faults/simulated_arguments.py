"""Large arguments in the simulation of faults. A file's name and content are its work's token."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from types import SimpleNamespace
from typing import Any, Final

from ray_sched.client.values import large_arguments
from ray_sched.client.values.large_arguments import LargeArguments
from ray_sched.core.calls.call import Header
from ray_sched.core.calls.destination import GIVEN
from ray_sched.core.runs.requests import RunRequest
from ray_sched.wire import cloudburst_pb2 as cb
from tests.faults.simulated_world import Work, World, require


def _without_files(header: Header, arguments: bytes) -> bytes:
    given: Any = (cb.DagCall if header.is_dag else cb.Arguments).FromString(arguments)
    for each in given.function_args.values() if header.is_dag else [given]:
        for value in each.values:
            value.body, value.shared = value.shared.encode(), ""
    return bytes(given.SerializeToString(deterministic=True))


def _in_thread(arguments: Any, function: Callable[[], None]) -> None:
    program = arguments._connection

    def run() -> None:
        program.world.seen["arguments are resent"] += 1
        program.may_wait = True
        function()
        program.may_wait = False

    program.after(0.0, run)


def _file(name: str) -> Any:
    return SimpleNamespace(size=0, is_reused=False, content=lambda: SimpleNamespace(whole=name.encode()))


STAND_INS: Final = (
    (large_arguments, "without_files", _without_files),
    (large_arguments, "own_files", SimpleNamespace(named=_file)),
    (LargeArguments, "_in_thread", _in_thread),
    (LargeArguments, "_may_wait", lambda arguments, **_: arguments._connection.may_wait),
)


def are_readable(request: RunRequest, work: Work, world: World, is_near: bool) -> bool:
    """Return whether an executor finds the large arguments of a run."""
    for value in [value for each in request.all_arguments() for value in each.values if value.shared]:
        if not value.blob.key:
            require(not work.is_kept, "a kept call needs no file of its program", work)
            return is_near and _has_file(request.id, work, world)
        world.seen["an executor reads a large argument from the store"] += 1
        world.store.expire()
        is_there = world.store.values.get(value.blob.key) == work.token.encode()
        is_wanted = _is_wanted(request, value.blob.key, world)
        # Only a job's arguments are synced. The program of another call sends them again.
        may_be_lost = world.seen["the head's machine fails"] and not request.header.is_for_job
        require(is_there or not is_wanted or may_be_lost, "a stored argument stays for its call", work)
        return is_there
    return True


def _is_wanted(request: RunRequest, key: str, world: World) -> bool:
    """A run may come late, or be the step of a DAG that has ended."""
    ingress = world.ingress
    call = ingress.handler.owner.table.calls.get(request.id) if ingress.is_up else None
    return call is not None and not call.has_ended and key in ingress.handler.owner.given.keys_of(call)


def _has_file(id: str, work: Work, world: World) -> bool:
    """A program has a file while its call is open there, and while it holds it."""
    programs = [each.calls for each in world.callers.values() if each.is_up and each.is_native]
    if any(id in calls.large_arguments.held for calls in programs):
        world.seen["a call runs again with the files that its program has held"] += 1
        return True
    return any(call.future.id == id for calls in programs for call in calls.table.unfinished.values())


def check_files_freed(world: World, programs: Sequence[Any]) -> None:
    """All large results are freed. The answers that free files may be on their way."""
    for _ in range(3):
        for program in programs:
            program.after(0.0, program.calls.channel.answers.confirm)
        world.run(world.now + 2)
    known = world.ingress.handler.owner.table.calls
    for program in [each for each in programs if each.is_up]:
        left = [id for id in program.calls.large_arguments.held if id not in known]
        require(not left, "a program frees the files that no call needs", left)


def check_freed(world: World, programs: Sequence[str]) -> None:
    """The Ingress has no calls any more. What is lost with a message or a process expires, so this looks
    only at the `programs` that have run until the end."""
    if not (world.seen["the Ingress is killed"] or world.had_faulty_messages or world.had_broken_connections):
        world.store.expire()
        prefixes = tuple(GIVEN + id[:-1] for id in programs)  # the last letter marks jobs
        left = [key for key in world.store.values if key.startswith(prefixes)]
        require(not left, "a large argument that nobody needs is removed", left)
