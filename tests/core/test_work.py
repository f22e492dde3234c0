import gc
import weakref

from tests.core.work import steps_of


def test_the_garbage_of_others_does_not_count() -> None:
    def allocate() -> object:
        return [[] for _ in range(10_000)]

    def garbage() -> None: ...

    gc.collect(0)
    garbage.itself = garbage
    weakref.finalize(garbage, allocate)
    del garbage
    assert steps_of(allocate) == steps_of(allocate) > 10_000
