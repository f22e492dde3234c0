"""A client and an executor without a group: a program's calls go through pipes to another process.

A program of a test imports `call` from here. This file is the executor when it is run.
"""

from __future__ import annotations

import functools
import os
import pickle
import subprocess
import sys
import tempfile
import traceback
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from ray_sched.client.functions import plain
from ray_sched.client.peers.capabilities import Peer
from ray_sched.client.uploads.registration import LatestFunctions, Registration
from ray_sched.code import definitions, sources
from ray_sched.code.surroundings import SentEnvironment
from ray_sched.core.catalog.function_settings import NATIVE_FUNCTION
from ray_sched.core.catalog.process_keys import process_key
from ray_sched.executor.code.loaded_functions import Functions
from ray_sched.executor.code.program_modules import LoadedPrograms
from ray_sched.executor.process.call_settings import CallSettings
from ray_sched.runtime import nesting, program_warnings
from ray_sched.runtime.placeholders import using
from ray_sched.serialization import unpickling
from ray_sched.serialization.arrays import in_arguments
from ray_sched.serialization.pickling import met_code
from ray_sched.serialization.values import dumps, loads

warned: list[str] = []
"""The warnings that the executor has sent."""
_bodies: dict[str, bytes] = {}
_session: Any = SimpleNamespace(
    peer=Peer(),
    environment=SentEnvironment(),
    latest_parts=(),
    register_piece=lambda piece: None,
    register_program=lambda message: None,
    register_message=lambda message: _bodies.update({message.name: message.body}),
    router=SimpleNamespace(renewals=SimpleNamespace(number=0)),
)
_latest = LatestFunctions(lambda function, captured: Registration(_session, function, None, plain, captured))


def call(function: Any, *args: Any) -> Any:
    """Return a function's result from the executor whose pipes this program has inherited."""
    registration = _latest.of(function)
    name = registration.register()
    requests, replies = _pipes()
    with using(in_arguments, True), using(definitions.may_name, True), using(met_code, met := []):
        arguments = [dumps(argument, by_name=True) for argument in args]
    if target := registration.target_for(definitions.needed_for(met), may_send_body=False):
        name = target.name
    pickle.dump((name, _bodies[name], sources.current().archive, arguments), requests)
    requests.flush()
    error, result, warnings = pickle.load(replies)
    warned.extend(warnings)
    assert not error, error
    return loads(result)


def sent() -> bytes:
    """Return the bodies of all functions that were sent."""
    return b"".join(_bodies.values())


@functools.cache
def _pipes() -> tuple[Any, Any]:
    return os.fdopen(int(sys.argv[1]), "wb"), os.fdopen(int(sys.argv[2]), "rb")


def start(errors: Any, **options: Any) -> subprocess.Popen[bytes]:
    command = [sys.executable, __file__]
    return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=errors, **options)


def _serve(folder: Path) -> None:
    archive = b""
    nesting.on_warning = warned.append
    program_warnings.can_reach_program = lambda: True
    programs = LoadedPrograms(folder / "programs", lambda name: archive, CallSettings(owns_process=True))
    key = ""
    while sys.stdin.buffer.peek(1):  # type: ignore[attr-defined]
        name, body, archive, arguments = pickle.load(sys.stdin.buffer)
        if key != (key := process_key(name, NATIVE_FUNCTION)):
            # In place of a new process, which would import the installed packages again for each test.
            programs.enter(None)
            programs._known.clear()
            functions = Functions(lambda key: None, None, programs)
        try:
            function = functions.get(name, 0, body)
            unpickling.running = functools.partial(functions.version_of, name)
            reply = "", dumps(function(None, *map(loads, arguments)), by_name=True)
        except Exception:
            reply = traceback.format_exc(), b""
        sys.stderr.writelines(f"{text}\n" for text in warned)
        pickle.dump((*reply, warned), sys.stdout.buffer)
        warned.clear()
        sys.stdout.flush()


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        _serve(Path(temporary))
