"""What other threads get of the settings that a `setup` has made for its own."""

import contextvars
import decimal
import threading
from concurrent.futures import ThreadPoolExecutor

import numpy

from ray_sched.executor.process.thread_settings import ThreadSettings, separate_context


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


def test_later_changes_of_any_thread_do_not_reach_the_captured_settings():
    settings = ThreadSettings()

    def swap_precision(new=5):
        context = decimal.getcontext()
        old, context.prec = context.prec, new
        return old

    def in_a_call():
        return settings.new_context().run(swap_precision)

    assert in_new_thread(lambda: swap_precision(12), settings.capture, swap_precision, in_a_call) == 12
    assert [in_new_thread(settings.apply, swap_precision) for _ in range(2)] == [12, 12]


def test_arrays_and_objects_that_cannot_be_copied_are_shared():
    variable, values = contextvars.ContextVar("model"), [numpy.zeros(3), threading.Lock()]
    copied = in_new_thread(lambda: variable.set(values), separate_context)[variable]
    assert copied is not values and [*map(id, copied)] == [*map(id, values)]
