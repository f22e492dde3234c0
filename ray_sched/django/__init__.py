"""For projects that use Django: a backend for its tasks. It needs the extra `django`."""

from typing import TYPE_CHECKING, Any

from ray_sched.django.connections import fresh_connections as fresh_connections

if TYPE_CHECKING:
    from ray_sched.django.backend import TaskBackend
    from ray_sched.django.backend import periodic as periodic

    Backend = TaskBackend
else:

    def __getattr__(name: str) -> Any:
        """Import the backend when it is needed. That reads Django's settings."""
        if name not in ("Backend", "periodic"):
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        from ray_sched.django.backend import TaskBackend, periodic

        return TaskBackend if name == "Backend" else periodic
