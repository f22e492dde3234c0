from ray_sched.wire import cloudburst_pb2 as _cloudburst_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Job(_message.Message):
    __slots__ = ("id", "function", "state", "attempts", "accepted_at", "due_at", "started_at", "ended_at", "error", "traceback", "key", "schedule", "work", "arguments", "prints", "note")
    ID_FIELD_NUMBER: _ClassVar[int]
    FUNCTION_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    ATTEMPTS_FIELD_NUMBER: _ClassVar[int]
    ACCEPTED_AT_FIELD_NUMBER: _ClassVar[int]
    DUE_AT_FIELD_NUMBER: _ClassVar[int]
    STARTED_AT_FIELD_NUMBER: _ClassVar[int]
    ENDED_AT_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    TRACEBACK_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    SCHEDULE_FIELD_NUMBER: _ClassVar[int]
    WORK_FIELD_NUMBER: _ClassVar[int]
    ARGUMENTS_FIELD_NUMBER: _ClassVar[int]
    PRINTS_FIELD_NUMBER: _ClassVar[int]
    NOTE_FIELD_NUMBER: _ClassVar[int]
    id: str
    function: str
    state: str
    attempts: int
    accepted_at: float
    due_at: float
    started_at: float
    ended_at: float
    error: str
    traceback: str
    key: str
    schedule: str
    work: _cloudburst_pb2.WorkDone
    arguments: str
    prints: _containers.RepeatedScalarFieldContainer[str]
    note: bytes
    def __init__(self, id: _Optional[str] = ..., function: _Optional[str] = ..., state: _Optional[str] = ..., attempts: _Optional[int] = ..., accepted_at: _Optional[float] = ..., due_at: _Optional[float] = ..., started_at: _Optional[float] = ..., ended_at: _Optional[float] = ..., error: _Optional[str] = ..., traceback: _Optional[str] = ..., key: _Optional[str] = ..., schedule: _Optional[str] = ..., work: _Optional[_Union[_cloudburst_pb2.WorkDone, _Mapping]] = ..., arguments: _Optional[str] = ..., prints: _Optional[_Iterable[str]] = ..., note: _Optional[bytes] = ...) -> None: ...

class ListJobs(_message.Message):
    __slots__ = ("state", "function", "since", "ids", "newest_first", "limit", "page", "with_notes", "search", "error_type", "until", "accepted_before", "is_brief", "is_summary")
    STATE_FIELD_NUMBER: _ClassVar[int]
    FUNCTION_FIELD_NUMBER: _ClassVar[int]
    SINCE_FIELD_NUMBER: _ClassVar[int]
    IDS_FIELD_NUMBER: _ClassVar[int]
    NEWEST_FIRST_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    PAGE_FIELD_NUMBER: _ClassVar[int]
    WITH_NOTES_FIELD_NUMBER: _ClassVar[int]
    SEARCH_FIELD_NUMBER: _ClassVar[int]
    ERROR_TYPE_FIELD_NUMBER: _ClassVar[int]
    UNTIL_FIELD_NUMBER: _ClassVar[int]
    ACCEPTED_BEFORE_FIELD_NUMBER: _ClassVar[int]
    IS_BRIEF_FIELD_NUMBER: _ClassVar[int]
    IS_SUMMARY_FIELD_NUMBER: _ClassVar[int]
    state: str
    function: str
    since: float
    ids: _containers.RepeatedScalarFieldContainer[str]
    newest_first: bool
    limit: int
    page: int
    with_notes: bool
    search: str
    error_type: str
    until: float
    accepted_before: float
    is_brief: bool
    is_summary: bool
    def __init__(self, state: _Optional[str] = ..., function: _Optional[str] = ..., since: _Optional[float] = ..., ids: _Optional[_Iterable[str]] = ..., newest_first: bool = ..., limit: _Optional[int] = ..., page: _Optional[int] = ..., with_notes: bool = ..., search: _Optional[str] = ..., error_type: _Optional[str] = ..., until: _Optional[float] = ..., accepted_before: _Optional[float] = ..., is_brief: bool = ..., is_summary: bool = ...) -> None: ...

class JobPage(_message.Message):
    __slots__ = ("jobs", "next_page", "listed_at", "counts", "failures")
    class CountsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: int
        def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
    JOBS_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_FIELD_NUMBER: _ClassVar[int]
    LISTED_AT_FIELD_NUMBER: _ClassVar[int]
    COUNTS_FIELD_NUMBER: _ClassVar[int]
    FAILURES_FIELD_NUMBER: _ClassVar[int]
    jobs: _containers.RepeatedCompositeFieldContainer[Job]
    next_page: int
    listed_at: float
    counts: _containers.ScalarMap[str, int]
    failures: _containers.RepeatedCompositeFieldContainer[Failures]
    def __init__(self, jobs: _Optional[_Iterable[_Union[Job, _Mapping]]] = ..., next_page: _Optional[int] = ..., listed_at: _Optional[float] = ..., counts: _Optional[_Mapping[str, int]] = ..., failures: _Optional[_Iterable[_Union[Failures, _Mapping]]] = ...) -> None: ...

class Failures(_message.Message):
    __slots__ = ("function", "error_type", "count", "last_at", "last_error")
    FUNCTION_FIELD_NUMBER: _ClassVar[int]
    ERROR_TYPE_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    LAST_AT_FIELD_NUMBER: _ClassVar[int]
    LAST_ERROR_FIELD_NUMBER: _ClassVar[int]
    function: str
    error_type: str
    count: int
    last_at: float
    last_error: str
    def __init__(self, function: _Optional[str] = ..., error_type: _Optional[str] = ..., count: _Optional[int] = ..., last_at: _Optional[float] = ..., last_error: _Optional[str] = ...) -> None: ...

class Retry(_message.Message):
    __slots__ = ("ids",)
    IDS_FIELD_NUMBER: _ClassVar[int]
    ids: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, ids: _Optional[_Iterable[str]] = ...) -> None: ...

class Retried(_message.Message):
    __slots__ = ("ids", "refused")
    class RefusedEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    IDS_FIELD_NUMBER: _ClassVar[int]
    REFUSED_FIELD_NUMBER: _ClassVar[int]
    ids: _containers.RepeatedScalarFieldContainer[str]
    refused: _containers.ScalarMap[str, str]
    def __init__(self, ids: _Optional[_Iterable[str]] = ..., refused: _Optional[_Mapping[str, str]] = ...) -> None: ...

class RunNow(_message.Message):
    __slots__ = ("ids", "schedules")
    IDS_FIELD_NUMBER: _ClassVar[int]
    SCHEDULES_FIELD_NUMBER: _ClassVar[int]
    ids: _containers.RepeatedScalarFieldContainer[str]
    schedules: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, ids: _Optional[_Iterable[str]] = ..., schedules: _Optional[_Iterable[str]] = ...) -> None: ...

class Schedule(_message.Message):
    __slots__ = ("name", "cron", "timezone", "header", "arguments", "program", "function", "next_at", "last_job", "last_at", "skipped", "skipped_at")
    NAME_FIELD_NUMBER: _ClassVar[int]
    CRON_FIELD_NUMBER: _ClassVar[int]
    TIMEZONE_FIELD_NUMBER: _ClassVar[int]
    HEADER_FIELD_NUMBER: _ClassVar[int]
    ARGUMENTS_FIELD_NUMBER: _ClassVar[int]
    PROGRAM_FIELD_NUMBER: _ClassVar[int]
    FUNCTION_FIELD_NUMBER: _ClassVar[int]
    NEXT_AT_FIELD_NUMBER: _ClassVar[int]
    LAST_JOB_FIELD_NUMBER: _ClassVar[int]
    LAST_AT_FIELD_NUMBER: _ClassVar[int]
    SKIPPED_FIELD_NUMBER: _ClassVar[int]
    SKIPPED_AT_FIELD_NUMBER: _ClassVar[int]
    name: str
    cron: str
    timezone: str
    header: bytes
    arguments: bytes
    program: str
    function: str
    next_at: float
    last_job: str
    last_at: float
    skipped: int
    skipped_at: float
    def __init__(self, name: _Optional[str] = ..., cron: _Optional[str] = ..., timezone: _Optional[str] = ..., header: _Optional[bytes] = ..., arguments: _Optional[bytes] = ..., program: _Optional[str] = ..., function: _Optional[str] = ..., next_at: _Optional[float] = ..., last_job: _Optional[str] = ..., last_at: _Optional[float] = ..., skipped: _Optional[int] = ..., skipped_at: _Optional[float] = ...) -> None: ...

class Unschedule(_message.Message):
    __slots__ = ("name",)
    NAME_FIELD_NUMBER: _ClassVar[int]
    name: str
    def __init__(self, name: _Optional[str] = ...) -> None: ...

class ListSchedules(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ScheduleList(_message.Message):
    __slots__ = ("schedules",)
    SCHEDULES_FIELD_NUMBER: _ClassVar[int]
    schedules: _containers.RepeatedCompositeFieldContainer[Schedule]
    def __init__(self, schedules: _Optional[_Iterable[_Union[Schedule, _Mapping]]] = ...) -> None: ...

class ReadHistory(_message.Message):
    __slots__ = ("minutes", "step_minutes", "function")
    MINUTES_FIELD_NUMBER: _ClassVar[int]
    STEP_MINUTES_FIELD_NUMBER: _ClassVar[int]
    FUNCTION_FIELD_NUMBER: _ClassVar[int]
    minutes: int
    step_minutes: int
    function: str
    def __init__(self, minutes: _Optional[int] = ..., step_minutes: _Optional[int] = ..., function: _Optional[str] = ...) -> None: ...

class History(_message.Message):
    __slots__ = ("since", "until", "step_s", "by_time", "by_function")
    class Counts(_message.Message):
        __slots__ = ("at", "function", "calls", "failed", "retries", "waited_s", "longest_wait_s")
        AT_FIELD_NUMBER: _ClassVar[int]
        FUNCTION_FIELD_NUMBER: _ClassVar[int]
        CALLS_FIELD_NUMBER: _ClassVar[int]
        FAILED_FIELD_NUMBER: _ClassVar[int]
        RETRIES_FIELD_NUMBER: _ClassVar[int]
        WAITED_S_FIELD_NUMBER: _ClassVar[int]
        LONGEST_WAIT_S_FIELD_NUMBER: _ClassVar[int]
        at: int
        function: str
        calls: int
        failed: int
        retries: int
        waited_s: float
        longest_wait_s: float
        def __init__(self, at: _Optional[int] = ..., function: _Optional[str] = ..., calls: _Optional[int] = ..., failed: _Optional[int] = ..., retries: _Optional[int] = ..., waited_s: _Optional[float] = ..., longest_wait_s: _Optional[float] = ...) -> None: ...
    SINCE_FIELD_NUMBER: _ClassVar[int]
    UNTIL_FIELD_NUMBER: _ClassVar[int]
    STEP_S_FIELD_NUMBER: _ClassVar[int]
    BY_TIME_FIELD_NUMBER: _ClassVar[int]
    BY_FUNCTION_FIELD_NUMBER: _ClassVar[int]
    since: int
    until: float
    step_s: int
    by_time: _containers.RepeatedCompositeFieldContainer[History.Counts]
    by_function: _containers.RepeatedCompositeFieldContainer[History.Counts]
    def __init__(self, since: _Optional[int] = ..., until: _Optional[float] = ..., step_s: _Optional[int] = ..., by_time: _Optional[_Iterable[_Union[History.Counts, _Mapping]]] = ..., by_function: _Optional[_Iterable[_Union[History.Counts, _Mapping]]] = ...) -> None: ...

class SetLimit(_message.Message):
    __slots__ = ("name", "concurrency", "rate", "window_s")
    NAME_FIELD_NUMBER: _ClassVar[int]
    CONCURRENCY_FIELD_NUMBER: _ClassVar[int]
    RATE_FIELD_NUMBER: _ClassVar[int]
    WINDOW_S_FIELD_NUMBER: _ClassVar[int]
    name: str
    concurrency: int
    rate: int
    window_s: float
    def __init__(self, name: _Optional[str] = ..., concurrency: _Optional[int] = ..., rate: _Optional[int] = ..., window_s: _Optional[float] = ...) -> None: ...

class SetPause(_message.Message):
    __slots__ = ("name", "is_paused", "is_known")
    NAME_FIELD_NUMBER: _ClassVar[int]
    IS_PAUSED_FIELD_NUMBER: _ClassVar[int]
    IS_KNOWN_FIELD_NUMBER: _ClassVar[int]
    name: str
    is_paused: bool
    is_known: bool
    def __init__(self, name: _Optional[str] = ..., is_paused: bool = ..., is_known: bool = ...) -> None: ...

class ListPauses(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class PauseList(_message.Message):
    __slots__ = ("held",)
    class HeldEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: int
        def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
    HELD_FIELD_NUMBER: _ClassVar[int]
    held: _containers.ScalarMap[str, int]
    def __init__(self, held: _Optional[_Mapping[str, int]] = ...) -> None: ...
