"""The joblib backend of `Client.joblib`, which runs joblib's batches as calls."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Executor, Future
from contextlib import AbstractContextManager
from threading import Thread
from typing import Any, Final

from joblib.parallel import AutoBatchingMixin, ParallelBackendBase, parallel_config, register_parallel_backend

from ray_sched.client.functions import applying

NAME: Final = "ray_sched"
"""The name of this backend for joblib."""
ALL_JOBS: Final = 100
"""How many batches are in flight with `n_jobs=-1`: enough to keep a cluster busy."""


class Backend(AutoBatchingMixin, ParallelBackendBase):  # type: ignore[misc]
    """A joblib backend. joblib sizes the batches by their run time, as it does for its own processes."""

    supports_retrieve_callback = True
    supports_sharedmem = False
    default_n_jobs = -1

    def __init__(self, client: Executor | None = None, **options: Any) -> None:
        super().__init__(**options)
        self._client = client

    def __reduce__(self) -> tuple[Any, ...]:
        return Backend, (self._client,)

    def effective_n_jobs(self, n_jobs: int | None) -> int:
        return 1 if n_jobs is None else n_jobs if n_jobs > 0 else ALL_JOBS

    def submit(self, batch: Callable[[], Any], callback: Callable[[Any], None] | None = None) -> Future[Any]:
        assert self._client is not None
        future = self._client.submit(applying(item[0] for item in getattr(batch, "items", ())), batch)
        if callback is not None:
            # It waits for a lock that joblib holds during `submit`, which needs the thread that receives.
            future.add_done_callback(lambda done: Thread(target=callback, args=[done], daemon=True).start())
        return future

    apply_async = submit

    def retrieve_result_callback(self, out: Future[Any]) -> Any:
        return out.result()

    def terminate(self) -> None:
        self.reset_batch_stats()  # the next function may be much slower

    def abort_everything(self, ensure_ready: bool = True) -> None:
        """Do nothing: the calls that are in flight run to their end, and joblib ignores their results."""


def config(client: Executor) -> AbstractContextManager[Any]:
    """Return a context in which joblib uses this backend."""
    context: AbstractContextManager[Any] = parallel_config(NAME, n_jobs=-1, client=client)
    return context


register_parallel_backend(NAME, Backend)
