"""What other threads get of the settings that a `setup` has made for its own."""

import contextvars
import threading
from concurrent.futures import ThreadPoolExecutor

from ray_sched.executor.process.thread_settings import ThreadSettings


def in_new_thread(*functions):
    with ThreadPoolExecutor(1) as thread:
        return [thread.submit(function).result() for function in functions][-1]


def test_a_thread_gets_plain_data_and_context_variables_but_no_connections():
    local, mode, settings = threading.local(), contextvars.ContextVar("mode"), ThreadSettings()

    def setup():
        local.options, local.connection = {"grad": False}, threading.Lock()
        mode.set("inference")

    in_new_thread(setup, settings.capture)
    in_new_thread(settings.apply, lambda: local.options.pop("grad"))
    seen = in_new_thread(settings.apply, lambda: ({**vars(local)}, mode.get()))
    assert seen == ({"options": {"grad": False}}, "inference")
