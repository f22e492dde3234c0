"""The one owner of what a call finds in its process and its thread, such as `os.environ`.

There are four layers. Each is removed before the one below it changes, so none is saved as part of another.

| layer | content | changes |
| --- | --- | --- |
| the program | `process_settings.py` | when the process loads its first function |
| a call's changes | `call_changes.py` | when a call starts or continues, and no other one works |
| the cores | thread counts and variables for `num_cpus` | when such a call starts, ends or lets others run |
| the thread | `thread_settings.py`, and its part of the other layers | when a call enters the thread |
"""

from __future__ import annotations

import contextvars
from collections.abc import Callable

from ray_sched.code.surroundings import ProcessSurroundings
from ray_sched.executor.process import call_changes, environment, leftovers
from ray_sched.executor.process.process_settings import ProgramSettings
from ray_sched.executor.process.thread_counts import ThreadCounts, ThreadLibraries, variables_for
from ray_sched.executor.process.thread_settings import ThreadSettings, separate_context
from ray_sched.runtime import nesting


class CallCores:
    """The layer of one call with `num_cpus`."""

    def __init__(self, num_cpus: float) -> None:
        self.num_cpus = num_cpus
        self.counts = ThreadCounts()
        self.variables: dict[str, str | None] = {}
        """Its variables while the layer is removed; otherwise the values that they replace."""


class SavedChanges:
    """The changes of a call that waits."""

    changes: call_changes.Changes | None = None
    """None while they are still in the process."""

    @property
    def are_present(self) -> bool:
        return self.changes is None or self.changes == call_changes.present()


class CallSettings:
    """Only the thread that holds the executor's lock may switch the version or the cores.

    Args:
        owns_process: If False, the process belongs to a program, and only the layer of the thread exists.
        local_home: Set in local mode. It tells each thread which group its nested calls go to.
    """

    def __init__(self, *, owns_process: bool, local_home: nesting.Home | None = None) -> None:
        self.cores: CallCores | None = None
        self.of_waiting: SavedChanges | None = None
        """Gets the present changes when they are undone."""
        self._local_home = local_home
        self._has_folder = False
        """Whether the process is in the folder of a program."""
        self._of_threads: ThreadSettings | None = None
        self._libraries: ThreadLibraries | None = None
        if owns_process:
            self._counts = ThreadCounts()
            self._libraries = ThreadLibraries(self._counts)
            self.program = ProgramSettings()
            call_changes.watch()
            call_changes.replaced.clear()

    # --- the process ---

    def switch_version(self, switch_code: Callable[[], ProcessSurroundings | None]) -> None:
        """Let `switch_code` change the modules and the folder, and adopt the surroundings that it returns."""
        cores = self.cores
        self.use_cores(None)
        self.undo_changes()
        leftovers.retire_reused_processes()
        surroundings = switch_code()
        self._has_folder = surroundings is not None
        if surroundings is not None and self.program.adopt(surroundings) and surroundings.env:
            self.follow_variables()
        call_changes.replaced.clear()  # the switch is not a call's change
        self.use_cores(cores)

    def follow_variables(self) -> None:
        """Give the libraries the thread counts that the present environment asks for."""
        assert self._libraries is not None and self.cores is None
        self._counts = ThreadCounts()
        self._libraries.switch(self._counts)

    def follow_folder(self) -> None:
        """Let the calls that have arrived find the folder that has the working directory's path now.

        That is a system call. For each call, it would make tiny ones look longer, and their batches smaller.
        """
        if self._has_folder:
            call_changes.follow_folder()

    def begin_wait(self) -> SavedChanges:
        """Return the object that gets the changes of a waiting call, if another call needs the process."""
        self.of_waiting = self.of_waiting or SavedChanges()
        return self.of_waiting

    def undo_changes(self) -> None:
        """Remove the layers of the cores and of a call's changes."""
        if self._libraries is None:
            return
        self.use_cores(None)
        saved, self.of_waiting = self.of_waiting or SavedChanges(), None
        saved.changes = call_changes.undo()

    def redo_changes(self, saved: SavedChanges) -> None:
        """Remove the layer of the cores, and give a call its changes back."""
        self.use_cores(None)
        call_changes.redo(saved.changes or {})

    def use_cores(self, cores: CallCores | None) -> None:
        """Give the process the cores of a call; with None, those of the program."""
        if cores is self.cores or self._libraries is None:
            return
        if self.cores is not None:
            self.cores.variables = environment.swap(self.cores.variables)
        if cores is not None:
            cores.variables = environment.swap(cores.variables or variables_for(cores.num_cpus))
        self.cores = cores
        call_changes.ignored = () if cores is None else cores.variables
        self._libraries.switch(self._counts if cores is None else cores.counts)

    # --- threads ---

    def enter_program(self) -> None:
        """Give the present thread and context the settings of the program, before they run its code."""
        self.program.restore_in_context()
        self.enter_thread()

    def enter_thread(self) -> None:
        """Update the present thread before a call starts or continues in it. Any thread may call this."""
        if self._libraries is not None:
            self._libraries.follow()

    def capture_thread(self) -> None:
        """Let later threads and calls start with the settings of the present thread."""
        self._of_threads = ThreadSettings()

    def prepare_thread(self) -> None:
        """Give a new thread the captured settings."""
        if self._of_threads is not None:
            self._of_threads.apply()
        nesting.set_thread_home(self._local_home)

    def new_context(self) -> contextvars.Context:
        """Return the `separate_context` of the captured thread; without one, of the present thread."""
        return separate_context(None if self._of_threads is None else self._of_threads.context)
