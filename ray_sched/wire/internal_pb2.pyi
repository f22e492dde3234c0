from ray_sched.wire import calls_pb2 as _calls_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class ExecutorType(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    CPU: _ClassVar[ExecutorType]
    GPU: _ClassVar[ExecutorType]
CPU: ExecutorType
GPU: ExecutorType

class ThreadStatus(_message.Message):
    __slots__ = ("ip", "tid", "functions", "utilization", "running", "type", "process", "kind", "serves_ours", "session", "protocol", "version", "unnumbered_session", "pid", "state_number", "open", "least_depth", "takes_any", "is_late", "run_times", "busy", "last_run", "last_run_age_us", "reports", "oldest_report", "wants_receipt", "origin", "is_departing", "blobs", "kept", "is_ending", "stopping_runs", "stateless", "store", "foreign_runs", "has_processes", "process_key", "has_exited", "labels", "memory_bytes", "cache_events")
    class StatelessEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: int
        def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
    class LabelsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    IP_FIELD_NUMBER: _ClassVar[int]
    TID_FIELD_NUMBER: _ClassVar[int]
    FUNCTIONS_FIELD_NUMBER: _ClassVar[int]
    UTILIZATION_FIELD_NUMBER: _ClassVar[int]
    RUNNING_FIELD_NUMBER: _ClassVar[int]
    TYPE_FIELD_NUMBER: _ClassVar[int]
    PROCESS_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    SERVES_OURS_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    PROTOCOL_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    UNNUMBERED_SESSION_FIELD_NUMBER: _ClassVar[int]
    PID_FIELD_NUMBER: _ClassVar[int]
    STATE_NUMBER_FIELD_NUMBER: _ClassVar[int]
    OPEN_FIELD_NUMBER: _ClassVar[int]
    LEAST_DEPTH_FIELD_NUMBER: _ClassVar[int]
    TAKES_ANY_FIELD_NUMBER: _ClassVar[int]
    IS_LATE_FIELD_NUMBER: _ClassVar[int]
    RUN_TIMES_FIELD_NUMBER: _ClassVar[int]
    BUSY_FIELD_NUMBER: _ClassVar[int]
    LAST_RUN_FIELD_NUMBER: _ClassVar[int]
    LAST_RUN_AGE_US_FIELD_NUMBER: _ClassVar[int]
    REPORTS_FIELD_NUMBER: _ClassVar[int]
    OLDEST_REPORT_FIELD_NUMBER: _ClassVar[int]
    WANTS_RECEIPT_FIELD_NUMBER: _ClassVar[int]
    ORIGIN_FIELD_NUMBER: _ClassVar[int]
    IS_DEPARTING_FIELD_NUMBER: _ClassVar[int]
    BLOBS_FIELD_NUMBER: _ClassVar[int]
    KEPT_FIELD_NUMBER: _ClassVar[int]
    IS_ENDING_FIELD_NUMBER: _ClassVar[int]
    STOPPING_RUNS_FIELD_NUMBER: _ClassVar[int]
    STATELESS_FIELD_NUMBER: _ClassVar[int]
    STORE_FIELD_NUMBER: _ClassVar[int]
    FOREIGN_RUNS_FIELD_NUMBER: _ClassVar[int]
    HAS_PROCESSES_FIELD_NUMBER: _ClassVar[int]
    PROCESS_KEY_FIELD_NUMBER: _ClassVar[int]
    HAS_EXITED_FIELD_NUMBER: _ClassVar[int]
    LABELS_FIELD_NUMBER: _ClassVar[int]
    MEMORY_BYTES_FIELD_NUMBER: _ClassVar[int]
    CACHE_EVENTS_FIELD_NUMBER: _ClassVar[int]
    ip: str
    tid: int
    functions: _containers.RepeatedScalarFieldContainer[str]
    utilization: float
    running: bool
    type: ExecutorType
    process: int
    kind: str
    serves_ours: bool
    session: int
    protocol: int
    version: str
    unnumbered_session: int
    pid: int
    state_number: int
    open: int
    least_depth: int
    takes_any: bool
    is_late: bool
    run_times: _containers.RepeatedCompositeFieldContainer[RunTime]
    busy: float
    last_run: int
    last_run_age_us: int
    reports: _containers.RepeatedCompositeFieldContainer[_calls_pb2.Report]
    oldest_report: int
    wants_receipt: bool
    origin: str
    is_departing: bool
    blobs: _containers.RepeatedScalarFieldContainer[str]
    kept: _containers.RepeatedCompositeFieldContainer[_calls_pb2.KeptBlob]
    is_ending: bool
    stopping_runs: _containers.RepeatedScalarFieldContainer[int]
    stateless: _containers.ScalarMap[str, int]
    store: StoreName
    foreign_runs: int
    has_processes: bool
    process_key: str
    has_exited: bool
    labels: _containers.ScalarMap[str, str]
    memory_bytes: int
    cache_events: _containers.RepeatedCompositeFieldContainer[CacheEvent]
    def __init__(self, ip: _Optional[str] = ..., tid: _Optional[int] = ..., functions: _Optional[_Iterable[str]] = ..., utilization: _Optional[float] = ..., running: bool = ..., type: _Optional[_Union[ExecutorType, str]] = ..., process: _Optional[int] = ..., kind: _Optional[str] = ..., serves_ours: bool = ..., session: _Optional[int] = ..., protocol: _Optional[int] = ..., version: _Optional[str] = ..., unnumbered_session: _Optional[int] = ..., pid: _Optional[int] = ..., state_number: _Optional[int] = ..., open: _Optional[int] = ..., least_depth: _Optional[int] = ..., takes_any: bool = ..., is_late: bool = ..., run_times: _Optional[_Iterable[_Union[RunTime, _Mapping]]] = ..., busy: _Optional[float] = ..., last_run: _Optional[int] = ..., last_run_age_us: _Optional[int] = ..., reports: _Optional[_Iterable[_Union[_calls_pb2.Report, _Mapping]]] = ..., oldest_report: _Optional[int] = ..., wants_receipt: bool = ..., origin: _Optional[str] = ..., is_departing: bool = ..., blobs: _Optional[_Iterable[str]] = ..., kept: _Optional[_Iterable[_Union[_calls_pb2.KeptBlob, _Mapping]]] = ..., is_ending: bool = ..., stopping_runs: _Optional[_Iterable[int]] = ..., stateless: _Optional[_Mapping[str, int]] = ..., store: _Optional[_Union[StoreName, _Mapping]] = ..., foreign_runs: _Optional[int] = ..., has_processes: bool = ..., process_key: _Optional[str] = ..., has_exited: bool = ..., labels: _Optional[_Mapping[str, str]] = ..., memory_bytes: _Optional[int] = ..., cache_events: _Optional[_Iterable[_Union[CacheEvent, _Mapping]]] = ...) -> None: ...

class CacheEvent(_message.Message):
    __slots__ = ("key", "is_cached", "fetch_us", "size")
    KEY_FIELD_NUMBER: _ClassVar[int]
    IS_CACHED_FIELD_NUMBER: _ClassVar[int]
    FETCH_US_FIELD_NUMBER: _ClassVar[int]
    SIZE_FIELD_NUMBER: _ClassVar[int]
    key: str
    is_cached: bool
    fetch_us: int
    size: int
    def __init__(self, key: _Optional[str] = ..., is_cached: bool = ..., fetch_us: _Optional[int] = ..., size: _Optional[int] = ...) -> None: ...

class RunTime(_message.Message):
    __slots__ = ("function", "microseconds", "is_first")
    FUNCTION_FIELD_NUMBER: _ClassVar[int]
    MICROSECONDS_FIELD_NUMBER: _ClassVar[int]
    IS_FIRST_FIELD_NUMBER: _ClassVar[int]
    function: str
    microseconds: int
    is_first: bool
    def __init__(self, function: _Optional[str] = ..., microseconds: _Optional[int] = ..., is_first: bool = ...) -> None: ...

class SchedulerStatus(_message.Message):
    __slots__ = ("dags", "function_locations", "more_dags", "more_locations", "sender")
    class FunctionLocation(_message.Message):
        __slots__ = ("name", "ip", "tid")
        NAME_FIELD_NUMBER: _ClassVar[int]
        IP_FIELD_NUMBER: _ClassVar[int]
        TID_FIELD_NUMBER: _ClassVar[int]
        name: str
        ip: str
        tid: int
        def __init__(self, name: _Optional[str] = ..., ip: _Optional[str] = ..., tid: _Optional[int] = ...) -> None: ...
    DAGS_FIELD_NUMBER: _ClassVar[int]
    FUNCTION_LOCATIONS_FIELD_NUMBER: _ClassVar[int]
    MORE_DAGS_FIELD_NUMBER: _ClassVar[int]
    MORE_LOCATIONS_FIELD_NUMBER: _ClassVar[int]
    SENDER_FIELD_NUMBER: _ClassVar[int]
    dags: _containers.RepeatedScalarFieldContainer[str]
    function_locations: _containers.RepeatedCompositeFieldContainer[SchedulerStatus.FunctionLocation]
    more_dags: _containers.RepeatedScalarFieldContainer[str]
    more_locations: _containers.RepeatedCompositeFieldContainer[SchedulerStatus.FunctionLocation]
    sender: Sender
    def __init__(self, dags: _Optional[_Iterable[str]] = ..., function_locations: _Optional[_Iterable[_Union[SchedulerStatus.FunctionLocation, _Mapping]]] = ..., more_dags: _Optional[_Iterable[str]] = ..., more_locations: _Optional[_Iterable[_Union[SchedulerStatus.FunctionLocation, _Mapping]]] = ..., sender: _Optional[_Union[Sender, _Mapping]] = ...) -> None: ...

class Sender(_message.Message):
    __slots__ = ("address", "name", "store", "catalog_version", "is_joined", "joins_receiver", "members", "lists_locations", "protocol", "version")
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    STORE_FIELD_NUMBER: _ClassVar[int]
    CATALOG_VERSION_FIELD_NUMBER: _ClassVar[int]
    IS_JOINED_FIELD_NUMBER: _ClassVar[int]
    JOINS_RECEIVER_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    LISTS_LOCATIONS_FIELD_NUMBER: _ClassVar[int]
    PROTOCOL_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    address: str
    name: str
    store: StoreName
    catalog_version: int
    is_joined: bool
    joins_receiver: bool
    members: _containers.RepeatedScalarFieldContainer[str]
    lists_locations: bool
    protocol: int
    version: str
    def __init__(self, address: _Optional[str] = ..., name: _Optional[str] = ..., store: _Optional[_Union[StoreName, _Mapping]] = ..., catalog_version: _Optional[int] = ..., is_joined: bool = ..., joins_receiver: bool = ..., members: _Optional[_Iterable[str]] = ..., lists_locations: bool = ..., protocol: _Optional[int] = ..., version: _Optional[str] = ...) -> None: ...

class StoreName(_message.Message):
    __slots__ = ("address", "identity")
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    IDENTITY_FIELD_NUMBER: _ClassVar[int]
    address: str
    identity: str
    def __init__(self, address: _Optional[str] = ..., identity: _Optional[str] = ...) -> None: ...

class DagRecord(_message.Message):
    __slots__ = ("generation", "owner", "replicas")
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    OWNER_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    generation: int
    owner: str
    replicas: int
    def __init__(self, generation: _Optional[int] = ..., owner: _Optional[str] = ..., replicas: _Optional[int] = ...) -> None: ...

class FunctionRecord(_message.Message):
    __slots__ = ("digest", "kind", "batch_size", "batch_wait_s", "replicas", "deployed_at", "owner")
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    BATCH_SIZE_FIELD_NUMBER: _ClassVar[int]
    BATCH_WAIT_S_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    DEPLOYED_AT_FIELD_NUMBER: _ClassVar[int]
    OWNER_FIELD_NUMBER: _ClassVar[int]
    digest: str
    kind: str
    batch_size: int
    batch_wait_s: float
    replicas: int
    deployed_at: str
    owner: str
    def __init__(self, digest: _Optional[str] = ..., kind: _Optional[str] = ..., batch_size: _Optional[int] = ..., batch_wait_s: _Optional[float] = ..., replicas: _Optional[int] = ..., deployed_at: _Optional[str] = ..., owner: _Optional[str] = ...) -> None: ...

class ExecutorStatistics(_message.Message):
    __slots__ = ("functions", "dags")
    class FunctionStatistics(_message.Message):
        __slots__ = ("name", "call_count", "runtime")
        NAME_FIELD_NUMBER: _ClassVar[int]
        CALL_COUNT_FIELD_NUMBER: _ClassVar[int]
        RUNTIME_FIELD_NUMBER: _ClassVar[int]
        name: str
        call_count: int
        runtime: _containers.RepeatedScalarFieldContainer[float]
        def __init__(self, name: _Optional[str] = ..., call_count: _Optional[int] = ..., runtime: _Optional[_Iterable[float]] = ...) -> None: ...
    class DagStatistics(_message.Message):
        __slots__ = ("name", "runtimes", "interarrival", "call_count")
        NAME_FIELD_NUMBER: _ClassVar[int]
        RUNTIMES_FIELD_NUMBER: _ClassVar[int]
        INTERARRIVAL_FIELD_NUMBER: _ClassVar[int]
        CALL_COUNT_FIELD_NUMBER: _ClassVar[int]
        name: str
        runtimes: _containers.RepeatedScalarFieldContainer[float]
        interarrival: _containers.RepeatedScalarFieldContainer[float]
        call_count: int
        def __init__(self, name: _Optional[str] = ..., runtimes: _Optional[_Iterable[float]] = ..., interarrival: _Optional[_Iterable[float]] = ..., call_count: _Optional[int] = ...) -> None: ...
    FUNCTIONS_FIELD_NUMBER: _ClassVar[int]
    DAGS_FIELD_NUMBER: _ClassVar[int]
    functions: _containers.RepeatedCompositeFieldContainer[ExecutorStatistics.FunctionStatistics]
    dags: _containers.RepeatedCompositeFieldContainer[ExecutorStatistics.DagStatistics]
    def __init__(self, functions: _Optional[_Iterable[_Union[ExecutorStatistics.FunctionStatistics, _Mapping]]] = ..., dags: _Optional[_Iterable[_Union[ExecutorStatistics.DagStatistics, _Mapping]]] = ...) -> None: ...

class PinFunction(_message.Message):
    __slots__ = ("name", "response_address", "batching", "request")
    NAME_FIELD_NUMBER: _ClassVar[int]
    RESPONSE_ADDRESS_FIELD_NUMBER: _ClassVar[int]
    BATCHING_FIELD_NUMBER: _ClassVar[int]
    REQUEST_FIELD_NUMBER: _ClassVar[int]
    name: str
    response_address: str
    batching: bool
    request: str
    def __init__(self, name: _Optional[str] = ..., response_address: _Optional[str] = ..., batching: bool = ..., request: _Optional[str] = ...) -> None: ...
