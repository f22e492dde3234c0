"""The filters with which `Client.jobs`, `failures`, `cancel` and `retry` select jobs."""

from __future__ import annotations

import time
from collections.abc import Mapping
from datetime import datetime, timedelta
from typing import Any, TypedDict

from ray_sched.errors import InvalidArgumentError, RefusedError
from ray_sched.wire import jobs_pb2 as pb
from ray_sched.wire.codec import check_name


class JobFilters(TypedDict, total=False):
    state: str | None
    function: Any
    error_type: str | None
    search: str | None
    since: datetime | None
    older_than: timedelta | None


class Selection:
    """A validated set of filters. The constructor raises InvalidArgumentError."""

    def __init__(
        self,
        *,
        state: str | None = None,
        function: Any = None,
        error_type: str | None = None,
        search: str | None = None,
        since: datetime | None = None,
        older_than: timedelta | None = None,
    ) -> None:
        if since is not None and (not isinstance(since, datetime) or since.utcoffset() is None):
            raise InvalidArgumentError(f"since must be a timezone-aware datetime, got {since!r}")
        if older_than is not None and (not isinstance(older_than, timedelta) or older_than < timedelta()):
            raise InvalidArgumentError(f"older_than must be a timedelta >= 0, got {older_than!r}")
        attribute = "module_path" if is_django_task(function) else "title"
        name = function if isinstance(function, str) else getattr(function, attribute, None)
        self.message = pb.ListJobs(
            state=None if state is None else check_name("a state", state),
            function=None if function is None else check_name("a function", name),
            error_type=_checked_text("error_type", error_type),
            search=_checked_text("search", search),
            since=None if since is None else since.timestamp(),
            accepted_before=None if older_than is None else time.time() - older_than.total_seconds(),
        )

    def no_match(self, which: str) -> RefusedError:
        of_function = f" of {self.message.function!r}" if self.message.function else ""
        return RefusedError(f"no job{of_function} matches that {which}: `ray-sched jobs` lists all of them")


def _checked_text(name: str, text: object) -> str | None:
    if text is None:
        return None
    if not isinstance(text, str) or not text:  # an empty one would select all jobs
        raise InvalidArgumentError(f"{name} must be a non-empty string, got {text!r}")
    return text.encode(errors="replace").decode()  # as executors record errors


def is_django_task(function: object) -> bool:
    return hasattr(type(function), "get_backend") and hasattr(type(function), "module_path")


def has_filters(id: str | None, filters: Mapping[str, Any]) -> bool:
    """Return whether filters are given. Raises InvalidArgumentError unless there is either an id or a filter.

    So an id of None cannot select all jobs by mistake.
    """
    is_filtered = any(value is not None for value in filters.values())
    if is_filtered == (id is not None):
        raise InvalidArgumentError(
            f"pass either an id, or at least one of {', '.join(JobFilters.__annotations__)}"
        )
    return is_filtered
