"""Set up an actor's process, and end it when the actor cannot go on."""

from __future__ import annotations

import contextlib
import ctypes
import errno
import gc
import logging
import os
import resource
import signal
import sys
import threading
import time
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Final

import ray

from ray_sched.cluster import names, node_logs
from ray_sched.config import Config
from ray_sched.journal.runtime_folder import keep_from_ageing
from ray_sched.observe.logs import configure
from ray_sched.ray_access import actor_runtime, ray_internals
from ray_sched.ray_access.processes import MARK, raise_file_limit

log = logging.getLogger(__name__)

SWITCH_INTERVAL_S: Final = 0.0005
"""Time after which a thread has to let another one run."""
BACKGROUND_ROLES: Final = (names.GOSSIP, names.WEB)
"""Actors that no call waits for, and that get a lower priority.

The StatsReporter is not among them, because its process has the relay. Nor is the Policy, because calls wait
for the executors that it starts.
"""
LOWEST_PRIORITY: Final = 19
EXECUTOR_KILL_SCORE: Final = 300
"""The kernel treats an executor as if it used this many thousandths of the memory more than it does."""
MAX_KILL_SCORE: Final = 1000
FILE_LIMIT_CHECK_S: Final = 5.0
_owns_process = True
"""False in local mode. It stays so after the group's stop, because threads of actors may end later."""


def prepare_process(config: Config, role: str) -> None:
    """Do what `prepare_hot_process` does, and set the thread switch interval and the priority."""
    prepare_hot_process(config, role)
    if not _owns_process:
        return
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    if role in BACKGROUND_ROLES:
        lower_priority(config.constants.background_nice)


def prepare_hot_process(config: Config, role: str) -> None:
    """Set up logging, the limit of open files, and how the kernel treats this process.

    In local mode this does nothing, because the process belongs to the program.
    """
    global _owns_process
    _owns_process = actor_runtime.of(config.group_name).has_processes
    if _owns_process:
        configure(config, role)
        node_logs.note_process(config.group_name)
        if logs := ray_internals.logs_folder():
            keep_from_ageing(logs.parent)  # Ray's session folder has the packages of kinds and releases
        raise_file_limit()
        set_kill_order(role)
        take_own_share()
        outlast_sigterm()
        threading.Thread(target=_watch_file_limit, name="file-limit", daemon=True).start()


def set_kill_order(role: str) -> None:
    """Let the kernel kill a large executor first when memory runs out, and the other actors last.

    By default, Ray has the kernel kill any of its workers before all other processes.
    """
    with contextlib.suppress(OSError):  # a sandbox may forbid it
        node = int(Path(f"/proc/{os.getppid()}/oom_score_adj").read_text())
        score = node + EXECUTOR_KILL_SCORE * names.is_executor(role)
        Path("/proc/self/oom_score_adj").write_text(str(min(score, MAX_KILL_SCORE)))


def take_own_share() -> None:
    """Start a session, so that this process gets its own share of the cores.

    Outside of containers, Linux divides the cores among sessions first (sched(7), autogroups). In the session
    of its node, this process would wait whenever the others have used up their common share.
    """
    if os.getpriority(os.PRIO_PROCESS, 0) > 0:  # it is meant to yield to the others
        return
    with contextlib.suppress(OSError):
        os.setpgid(0, os.getpgid(os.getppid()))  # the leader of a process group cannot start a session
        os.setsid()


def outlast_sigterm() -> None:
    """In a supervisor's Ray cluster, replace the inherited block of SIGTERM by a handler that does nothing.

    Programs that functions start would inherit a blocked or ignored signal, but they inherit no handler.
    """
    if os.environ.get(MARK):
        libc = ctypes.CDLL(None)
        libc.signal(signal.SIGTERM, libc.getpid)  # Python sets handlers only in the main thread
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTERM})


def _watch_file_limit() -> None:
    while True:
        time.sleep(FILE_LIMIT_CHECK_S)
        log_reached_file_limit()


def log_reached_file_limit() -> None:
    """Log a warning if this process cannot open another file. ZeroMQ does not say that it refuses clients."""
    try:
        os.close(os.open(os.devnull, os.O_RDONLY))
    except OSError as error:
        if error.errno == errno.EMFILE:
            limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
            log.warning(
                "this process has reached its limit of %d open files, so new clients cannot connect: raise "
                "it with ulimit -n, or LimitNOFILE in systemd, and restart the group",
                limit,
            )


def freeze_loaded_objects() -> None:
    """Exclude all present objects from garbage collection, which would delay calls."""
    if _owns_process:
        gc.freeze()


def lower_priority(nice: int) -> None:
    """Add `nice` to the niceness of all threads: on Linux each one has its own, and new ones inherit it."""
    if not nice:
        return
    try:
        for thread in map(int, os.listdir("/proc/self/task")):
            with contextlib.suppress(ProcessLookupError):  # the thread has ended
                priority = os.getpriority(os.PRIO_PROCESS, thread)
                os.setpriority(os.PRIO_PROCESS, thread, min(priority + nice, LOWEST_PRIORITY))
    except OSError as error:  # a sandbox may forbid it
        log.warning("cannot lower the priority of this actor: %s", error)


def was_restarted() -> bool:
    """Return whether Ray restarted this actor after its process died."""
    if not ray.is_initialized() or not _owns_process:  # `get_runtime_context` would start a cluster
        return False
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # Ray's own property uses a deprecated one
        return bool(ray.get_runtime_context().was_current_actor_reconstructed)


def run_or_exit(run: Callable[[], None]) -> None:
    """Run an actor's main thread. If it fails, exit, so that Ray restarts the actor."""
    try:
        run()
    except BaseException:
        log.exception("a thread of this actor failed, so the actor restarts")
        exit_for_restart()


def exit_for_restart() -> None:
    """Exit, so that Ray restarts the actor. In local mode, where the program would end too, only log."""
    if not _owns_process:
        log.error("this group has failed: in local mode no actor is restarted")
        return
    logging.shutdown()
    os._exit(1)
