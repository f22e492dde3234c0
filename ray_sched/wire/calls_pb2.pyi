from ray_sched.wire import cloudburst_pb2 as _cloudburst_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class CallOptions(_message.Message):
    __slots__ = ("retries", "retry_on", "time_limit_ms", "priority", "key", "detached", "kind", "delay_s", "at_unix_s", "limit", "lock", "retry_delay_s", "on_failure", "key_ttl_s", "max_waiting", "affinity", "threads", "num_cpus", "memory")
    RETRIES_FIELD_NUMBER: _ClassVar[int]
    RETRY_ON_FIELD_NUMBER: _ClassVar[int]
    TIME_LIMIT_MS_FIELD_NUMBER: _ClassVar[int]
    PRIORITY_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    DETACHED_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    DELAY_S_FIELD_NUMBER: _ClassVar[int]
    AT_UNIX_S_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    LOCK_FIELD_NUMBER: _ClassVar[int]
    RETRY_DELAY_S_FIELD_NUMBER: _ClassVar[int]
    ON_FAILURE_FIELD_NUMBER: _ClassVar[int]
    KEY_TTL_S_FIELD_NUMBER: _ClassVar[int]
    MAX_WAITING_FIELD_NUMBER: _ClassVar[int]
    AFFINITY_FIELD_NUMBER: _ClassVar[int]
    THREADS_FIELD_NUMBER: _ClassVar[int]
    NUM_CPUS_FIELD_NUMBER: _ClassVar[int]
    MEMORY_FIELD_NUMBER: _ClassVar[int]
    retries: int
    retry_on: _containers.RepeatedScalarFieldContainer[str]
    time_limit_ms: int
    priority: int
    key: str
    detached: bool
    kind: str
    delay_s: float
    at_unix_s: float
    limit: str
    lock: str
    retry_delay_s: _containers.RepeatedScalarFieldContainer[float]
    on_failure: FailureHandler
    key_ttl_s: float
    max_waiting: int
    affinity: str
    threads: int
    num_cpus: float
    memory: int
    def __init__(self, retries: _Optional[int] = ..., retry_on: _Optional[_Iterable[str]] = ..., time_limit_ms: _Optional[int] = ..., priority: _Optional[int] = ..., key: _Optional[str] = ..., detached: bool = ..., kind: _Optional[str] = ..., delay_s: _Optional[float] = ..., at_unix_s: _Optional[float] = ..., limit: _Optional[str] = ..., lock: _Optional[str] = ..., retry_delay_s: _Optional[_Iterable[float]] = ..., on_failure: _Optional[_Union[FailureHandler, _Mapping]] = ..., key_ttl_s: _Optional[float] = ..., max_waiting: _Optional[int] = ..., affinity: _Optional[str] = ..., threads: _Optional[int] = ..., num_cpus: _Optional[float] = ..., memory: _Optional[int] = ...) -> None: ...

class FailureHandler(_message.Message):
    __slots__ = ("function", "options")
    FUNCTION_FIELD_NUMBER: _ClassVar[int]
    OPTIONS_FIELD_NUMBER: _ClassVar[int]
    function: str
    options: CallOptions
    def __init__(self, function: _Optional[str] = ..., options: _Optional[_Union[CallOptions, _Mapping]] = ...) -> None: ...

class CallHeader(_message.Message):
    __slots__ = ("name", "is_dag", "options", "function", "consistency", "depth", "continuation", "locations", "caller", "reply_to", "response_address", "result_key", "takes_own_result", "client_id", "caller_reports", "may_move", "as_json", "is_awaited_over_http", "stream", "prints", "traceparent", "origin", "has_files", "needs", "has_replaced_files", "outer_locks", "outer", "stay_bytes", "has_futures", "can_send_values", "input_ids", "fingerprint", "arguments_hash", "repetition", "first_name", "future_places", "hashes", "plain_hashes", "first_hashes", "declared_options", "cleared_options", "chunk_size", "generations", "step", "schedule", "note", "queue", "database", "request_id", "executor_may_store")
    class OuterLocksEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    class InputIdsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    class HashesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: ArgumentHashes
        def __init__(self, key: _Optional[str] = ..., value: _Optional[_Union[ArgumentHashes, _Mapping]] = ...) -> None: ...
    class PlainHashesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: ArgumentHashes
        def __init__(self, key: _Optional[str] = ..., value: _Optional[_Union[ArgumentHashes, _Mapping]] = ...) -> None: ...
    class GenerationsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: int
        def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
    NAME_FIELD_NUMBER: _ClassVar[int]
    IS_DAG_FIELD_NUMBER: _ClassVar[int]
    OPTIONS_FIELD_NUMBER: _ClassVar[int]
    FUNCTION_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    DEPTH_FIELD_NUMBER: _ClassVar[int]
    CONTINUATION_FIELD_NUMBER: _ClassVar[int]
    LOCATIONS_FIELD_NUMBER: _ClassVar[int]
    CALLER_FIELD_NUMBER: _ClassVar[int]
    REPLY_TO_FIELD_NUMBER: _ClassVar[int]
    RESPONSE_ADDRESS_FIELD_NUMBER: _ClassVar[int]
    RESULT_KEY_FIELD_NUMBER: _ClassVar[int]
    TAKES_OWN_RESULT_FIELD_NUMBER: _ClassVar[int]
    CLIENT_ID_FIELD_NUMBER: _ClassVar[int]
    CALLER_REPORTS_FIELD_NUMBER: _ClassVar[int]
    MAY_MOVE_FIELD_NUMBER: _ClassVar[int]
    AS_JSON_FIELD_NUMBER: _ClassVar[int]
    IS_AWAITED_OVER_HTTP_FIELD_NUMBER: _ClassVar[int]
    STREAM_FIELD_NUMBER: _ClassVar[int]
    PRINTS_FIELD_NUMBER: _ClassVar[int]
    TRACEPARENT_FIELD_NUMBER: _ClassVar[int]
    ORIGIN_FIELD_NUMBER: _ClassVar[int]
    HAS_FILES_FIELD_NUMBER: _ClassVar[int]
    NEEDS_FIELD_NUMBER: _ClassVar[int]
    HAS_REPLACED_FILES_FIELD_NUMBER: _ClassVar[int]
    OUTER_LOCKS_FIELD_NUMBER: _ClassVar[int]
    OUTER_FIELD_NUMBER: _ClassVar[int]
    STAY_BYTES_FIELD_NUMBER: _ClassVar[int]
    HAS_FUTURES_FIELD_NUMBER: _ClassVar[int]
    CAN_SEND_VALUES_FIELD_NUMBER: _ClassVar[int]
    INPUT_IDS_FIELD_NUMBER: _ClassVar[int]
    FINGERPRINT_FIELD_NUMBER: _ClassVar[int]
    ARGUMENTS_HASH_FIELD_NUMBER: _ClassVar[int]
    REPETITION_FIELD_NUMBER: _ClassVar[int]
    FIRST_NAME_FIELD_NUMBER: _ClassVar[int]
    FUTURE_PLACES_FIELD_NUMBER: _ClassVar[int]
    HASHES_FIELD_NUMBER: _ClassVar[int]
    PLAIN_HASHES_FIELD_NUMBER: _ClassVar[int]
    FIRST_HASHES_FIELD_NUMBER: _ClassVar[int]
    DECLARED_OPTIONS_FIELD_NUMBER: _ClassVar[int]
    CLEARED_OPTIONS_FIELD_NUMBER: _ClassVar[int]
    CHUNK_SIZE_FIELD_NUMBER: _ClassVar[int]
    GENERATIONS_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    SCHEDULE_FIELD_NUMBER: _ClassVar[int]
    NOTE_FIELD_NUMBER: _ClassVar[int]
    QUEUE_FIELD_NUMBER: _ClassVar[int]
    DATABASE_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    EXECUTOR_MAY_STORE_FIELD_NUMBER: _ClassVar[int]
    name: str
    is_dag: bool
    options: CallOptions
    function: bytes
    consistency: _cloudburst_pb2.ConsistencyType
    depth: int
    continuation: _cloudburst_pb2.Continuation
    locations: _containers.RepeatedScalarFieldContainer[str]
    caller: str
    reply_to: str
    response_address: str
    result_key: str
    takes_own_result: bool
    client_id: str
    caller_reports: bool
    may_move: bool
    as_json: bool
    is_awaited_over_http: bool
    stream: bool
    prints: int
    traceparent: str
    origin: str
    has_files: bool
    needs: _containers.RepeatedScalarFieldContainer[str]
    has_replaced_files: bool
    outer_locks: _containers.ScalarMap[str, str]
    outer: OuterCall
    stay_bytes: int
    has_futures: bool
    can_send_values: bool
    input_ids: _containers.ScalarMap[str, str]
    fingerprint: str
    arguments_hash: bytes
    repetition: int
    first_name: str
    future_places: bytes
    hashes: _containers.MessageMap[str, ArgumentHashes]
    plain_hashes: _containers.MessageMap[str, ArgumentHashes]
    first_hashes: _containers.RepeatedCompositeFieldContainer[ArgumentHashes]
    declared_options: _containers.RepeatedScalarFieldContainer[str]
    cleared_options: _containers.RepeatedScalarFieldContainer[str]
    chunk_size: int
    generations: _containers.ScalarMap[str, int]
    step: Step
    schedule: str
    note: bytes
    queue: str
    database: bytes
    request_id: int
    executor_may_store: bool
    def __init__(self, name: _Optional[str] = ..., is_dag: bool = ..., options: _Optional[_Union[CallOptions, _Mapping]] = ..., function: _Optional[bytes] = ..., consistency: _Optional[_Union[_cloudburst_pb2.ConsistencyType, str]] = ..., depth: _Optional[int] = ..., continuation: _Optional[_Union[_cloudburst_pb2.Continuation, _Mapping]] = ..., locations: _Optional[_Iterable[str]] = ..., caller: _Optional[str] = ..., reply_to: _Optional[str] = ..., response_address: _Optional[str] = ..., result_key: _Optional[str] = ..., takes_own_result: bool = ..., client_id: _Optional[str] = ..., caller_reports: bool = ..., may_move: bool = ..., as_json: bool = ..., is_awaited_over_http: bool = ..., stream: bool = ..., prints: _Optional[int] = ..., traceparent: _Optional[str] = ..., origin: _Optional[str] = ..., has_files: bool = ..., needs: _Optional[_Iterable[str]] = ..., has_replaced_files: bool = ..., outer_locks: _Optional[_Mapping[str, str]] = ..., outer: _Optional[_Union[OuterCall, _Mapping]] = ..., stay_bytes: _Optional[int] = ..., has_futures: bool = ..., can_send_values: bool = ..., input_ids: _Optional[_Mapping[str, str]] = ..., fingerprint: _Optional[str] = ..., arguments_hash: _Optional[bytes] = ..., repetition: _Optional[int] = ..., first_name: _Optional[str] = ..., future_places: _Optional[bytes] = ..., hashes: _Optional[_Mapping[str, ArgumentHashes]] = ..., plain_hashes: _Optional[_Mapping[str, ArgumentHashes]] = ..., first_hashes: _Optional[_Iterable[_Union[ArgumentHashes, _Mapping]]] = ..., declared_options: _Optional[_Iterable[str]] = ..., cleared_options: _Optional[_Iterable[str]] = ..., chunk_size: _Optional[int] = ..., generations: _Optional[_Mapping[str, int]] = ..., step: _Optional[_Union[Step, _Mapping]] = ..., schedule: _Optional[str] = ..., note: _Optional[bytes] = ..., queue: _Optional[str] = ..., database: _Optional[bytes] = ..., request_id: _Optional[int] = ..., executor_may_store: bool = ...) -> None: ...

class OuterCall(_message.Message):
    __slots__ = ("ip", "tid", "priority", "releases")
    IP_FIELD_NUMBER: _ClassVar[int]
    TID_FIELD_NUMBER: _ClassVar[int]
    PRIORITY_FIELD_NUMBER: _ClassVar[int]
    RELEASES_FIELD_NUMBER: _ClassVar[int]
    ip: str
    tid: int
    priority: int
    releases: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, ip: _Optional[str] = ..., tid: _Optional[int] = ..., priority: _Optional[int] = ..., releases: _Optional[_Iterable[str]] = ...) -> None: ...

class ArgumentHashes(_message.Message):
    __slots__ = ("key", "call", "function", "functions", "labels", "hashes")
    KEY_FIELD_NUMBER: _ClassVar[int]
    CALL_FIELD_NUMBER: _ClassVar[int]
    FUNCTION_FIELD_NUMBER: _ClassVar[int]
    FUNCTIONS_FIELD_NUMBER: _ClassVar[int]
    LABELS_FIELD_NUMBER: _ClassVar[int]
    HASHES_FIELD_NUMBER: _ClassVar[int]
    key: str
    call: str
    function: str
    functions: int
    labels: _containers.RepeatedScalarFieldContainer[str]
    hashes: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, key: _Optional[str] = ..., call: _Optional[str] = ..., function: _Optional[str] = ..., functions: _Optional[int] = ..., labels: _Optional[_Iterable[str]] = ..., hashes: _Optional[_Iterable[str]] = ...) -> None: ...

class Step(_message.Message):
    __slots__ = ("dag", "has_next", "batching", "invalid_results", "is_first", "is_long", "stay_bytes")
    DAG_FIELD_NUMBER: _ClassVar[int]
    HAS_NEXT_FIELD_NUMBER: _ClassVar[int]
    BATCHING_FIELD_NUMBER: _ClassVar[int]
    INVALID_RESULTS_FIELD_NUMBER: _ClassVar[int]
    IS_FIRST_FIELD_NUMBER: _ClassVar[int]
    IS_LONG_FIELD_NUMBER: _ClassVar[int]
    STAY_BYTES_FIELD_NUMBER: _ClassVar[int]
    dag: str
    has_next: bool
    batching: bool
    invalid_results: _containers.RepeatedScalarFieldContainer[bytes]
    is_first: bool
    is_long: bool
    stay_bytes: int
    def __init__(self, dag: _Optional[str] = ..., has_next: bool = ..., batching: bool = ..., invalid_results: _Optional[_Iterable[bytes]] = ..., is_first: bool = ..., is_long: bool = ..., stay_bytes: _Optional[int] = ...) -> None: ...

class Batch(_message.Message):
    __slots__ = ("header", "ids", "arguments", "replaces", "inputs")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    IDS_FIELD_NUMBER: _ClassVar[int]
    ARGUMENTS_FIELD_NUMBER: _ClassVar[int]
    REPLACES_FIELD_NUMBER: _ClassVar[int]
    INPUTS_FIELD_NUMBER: _ClassVar[int]
    header: bytes
    ids: _containers.RepeatedScalarFieldContainer[str]
    arguments: _containers.RepeatedScalarFieldContainer[bytes]
    replaces: bool
    inputs: _containers.RepeatedCompositeFieldContainer[InputIds]
    def __init__(self, header: _Optional[bytes] = ..., ids: _Optional[_Iterable[str]] = ..., arguments: _Optional[_Iterable[bytes]] = ..., replaces: bool = ..., inputs: _Optional[_Iterable[_Union[InputIds, _Mapping]]] = ...) -> None: ...

class Block(_message.Message):
    __slots__ = ("items",)
    ITEMS_FIELD_NUMBER: _ClassVar[int]
    items: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, items: _Optional[_Iterable[bytes]] = ...) -> None: ...

class InputIds(_message.Message):
    __slots__ = ("ids", "aliases")
    IDS_FIELD_NUMBER: _ClassVar[int]
    ALIASES_FIELD_NUMBER: _ClassVar[int]
    ids: _containers.RepeatedScalarFieldContainer[str]
    aliases: _containers.RepeatedCompositeFieldContainer[InputAlias]
    def __init__(self, ids: _Optional[_Iterable[str]] = ..., aliases: _Optional[_Iterable[_Union[InputAlias, _Mapping]]] = ...) -> None: ...

class InputAlias(_message.Message):
    __slots__ = ("name", "id", "header", "joined")
    NAME_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    HEADER_FIELD_NUMBER: _ClassVar[int]
    JOINED_FIELD_NUMBER: _ClassVar[int]
    name: str
    id: str
    header: bytes
    joined: str
    def __init__(self, name: _Optional[str] = ..., id: _Optional[str] = ..., header: _Optional[bytes] = ..., joined: _Optional[str] = ...) -> None: ...

class Advice(_message.Message):
    __slots__ = ("needs_values", "holder", "to_compare")
    class ToCompareEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: KeyHolder
        def __init__(self, key: _Optional[str] = ..., value: _Optional[_Union[KeyHolder, _Mapping]] = ...) -> None: ...
    NEEDS_VALUES_FIELD_NUMBER: _ClassVar[int]
    HOLDER_FIELD_NUMBER: _ClassVar[int]
    TO_COMPARE_FIELD_NUMBER: _ClassVar[int]
    needs_values: bool
    holder: KeyHolder
    to_compare: _containers.MessageMap[str, KeyHolder]
    def __init__(self, needs_values: bool = ..., holder: _Optional[_Union[KeyHolder, _Mapping]] = ..., to_compare: _Optional[_Mapping[str, KeyHolder]] = ...) -> None: ...

class KeyHolder(_message.Message):
    __slots__ = ("id", "hashes")
    ID_FIELD_NUMBER: _ClassVar[int]
    HASHES_FIELD_NUMBER: _ClassVar[int]
    id: str
    hashes: _containers.RepeatedCompositeFieldContainer[ArgumentHashes]
    def __init__(self, id: _Optional[str] = ..., hashes: _Optional[_Iterable[_Union[ArgumentHashes, _Mapping]]] = ...) -> None: ...

class Release(_message.Message):
    __slots__ = ("caller", "ids", "all_others")
    CALLER_FIELD_NUMBER: _ClassVar[int]
    IDS_FIELD_NUMBER: _ClassVar[int]
    ALL_OTHERS_FIELD_NUMBER: _ClassVar[int]
    caller: str
    ids: _containers.RepeatedScalarFieldContainer[str]
    all_others: bool
    def __init__(self, caller: _Optional[str] = ..., ids: _Optional[_Iterable[str]] = ..., all_others: bool = ...) -> None: ...

class DropHolds(_message.Message):
    __slots__ = ("keys",)
    KEYS_FIELD_NUMBER: _ClassVar[int]
    keys: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, keys: _Optional[_Iterable[str]] = ...) -> None: ...

class Locate(_message.Message):
    __slots__ = ("id", "unreachable")
    ID_FIELD_NUMBER: _ClassVar[int]
    UNREACHABLE_FIELD_NUMBER: _ClassVar[int]
    id: str
    unreachable: str
    def __init__(self, id: _Optional[str] = ..., unreachable: _Optional[str] = ...) -> None: ...

class Submit(_message.Message):
    __slots__ = ("batches",)
    BATCHES_FIELD_NUMBER: _ClassVar[int]
    batches: _containers.RepeatedCompositeFieldContainer[Batch]
    def __init__(self, batches: _Optional[_Iterable[_Union[Batch, _Mapping]]] = ...) -> None: ...

class Cancellation(_message.Message):
    __slots__ = ("ids", "scope", "session", "run")
    class Scope(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        WAITING: _ClassVar[Cancellation.Scope]
        RUNNING: _ClassVar[Cancellation.Scope]
        STREAM: _ClassVar[Cancellation.Scope]
    WAITING: Cancellation.Scope
    RUNNING: Cancellation.Scope
    STREAM: Cancellation.Scope
    IDS_FIELD_NUMBER: _ClassVar[int]
    SCOPE_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    RUN_FIELD_NUMBER: _ClassVar[int]
    ids: _containers.RepeatedScalarFieldContainer[str]
    scope: Cancellation.Scope
    session: int
    run: int
    def __init__(self, ids: _Optional[_Iterable[str]] = ..., scope: _Optional[_Union[Cancellation.Scope, str]] = ..., session: _Optional[int] = ..., run: _Optional[int] = ...) -> None: ...

class Recall(_message.Message):
    __slots__ = ("session", "runs")
    SESSION_FIELD_NUMBER: _ClassVar[int]
    RUNS_FIELD_NUMBER: _ClassVar[int]
    session: int
    runs: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, session: _Optional[int] = ..., runs: _Optional[_Iterable[int]] = ...) -> None: ...

class Credit(_message.Message):
    __slots__ = ("id", "read", "session", "run")
    ID_FIELD_NUMBER: _ClassVar[int]
    READ_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    RUN_FIELD_NUMBER: _ClassVar[int]
    id: str
    read: int
    session: int
    run: int
    def __init__(self, id: _Optional[str] = ..., read: _Optional[int] = ..., session: _Optional[int] = ..., run: _Optional[int] = ...) -> None: ...

class Receipt(_message.Message):
    __slots__ = ("received", "seen")
    RECEIVED_FIELD_NUMBER: _ClassVar[int]
    SEEN_FIELD_NUMBER: _ClassVar[int]
    received: int
    seen: int
    def __init__(self, received: _Optional[int] = ..., seen: _Optional[int] = ...) -> None: ...

class Confirmation(_message.Message):
    __slots__ = ("caller", "reply_to", "stream", "receipt", "maps")
    CALLER_FIELD_NUMBER: _ClassVar[int]
    REPLY_TO_FIELD_NUMBER: _ClassVar[int]
    STREAM_FIELD_NUMBER: _ClassVar[int]
    RECEIPT_FIELD_NUMBER: _ClassVar[int]
    MAPS_FIELD_NUMBER: _ClassVar[int]
    caller: str
    reply_to: str
    stream: int
    receipt: Receipt
    maps: _containers.RepeatedCompositeFieldContainer[MapState]
    def __init__(self, caller: _Optional[str] = ..., reply_to: _Optional[str] = ..., stream: _Optional[int] = ..., receipt: _Optional[_Union[Receipt, _Mapping]] = ..., maps: _Optional[_Iterable[_Union[MapState, _Mapping]]] = ...) -> None: ...

class MapState(_message.Message):
    __slots__ = ("function", "done", "total", "age_ms")
    FUNCTION_FIELD_NUMBER: _ClassVar[int]
    DONE_FIELD_NUMBER: _ClassVar[int]
    TOTAL_FIELD_NUMBER: _ClassVar[int]
    AGE_MS_FIELD_NUMBER: _ClassVar[int]
    function: str
    done: int
    total: int
    age_ms: int
    def __init__(self, function: _Optional[str] = ..., done: _Optional[int] = ..., total: _Optional[int] = ..., age_ms: _Optional[int] = ...) -> None: ...

class Lookup(_message.Message):
    __slots__ = ("names", "caller", "reply_to", "resumes", "depth", "lacks_arguments")
    NAMES_FIELD_NUMBER: _ClassVar[int]
    CALLER_FIELD_NUMBER: _ClassVar[int]
    REPLY_TO_FIELD_NUMBER: _ClassVar[int]
    RESUMES_FIELD_NUMBER: _ClassVar[int]
    DEPTH_FIELD_NUMBER: _ClassVar[int]
    LACKS_ARGUMENTS_FIELD_NUMBER: _ClassVar[int]
    names: _containers.RepeatedScalarFieldContainer[str]
    caller: str
    reply_to: str
    resumes: bool
    depth: int
    lacks_arguments: bool
    def __init__(self, names: _Optional[_Iterable[str]] = ..., caller: _Optional[str] = ..., reply_to: _Optional[str] = ..., resumes: bool = ..., depth: _Optional[int] = ..., lacks_arguments: bool = ...) -> None: ...

class CallStates(_message.Message):
    __slots__ = ("states", "work", "items")
    class StatesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    class WorkEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: _cloudburst_pb2.WorkDone
        def __init__(self, key: _Optional[str] = ..., value: _Optional[_Union[_cloudburst_pb2.WorkDone, _Mapping]] = ...) -> None: ...
    class ItemsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: int
        def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
    STATES_FIELD_NUMBER: _ClassVar[int]
    WORK_FIELD_NUMBER: _ClassVar[int]
    ITEMS_FIELD_NUMBER: _ClassVar[int]
    states: _containers.ScalarMap[str, str]
    work: _containers.MessageMap[str, _cloudburst_pb2.WorkDone]
    items: _containers.ScalarMap[str, int]
    def __init__(self, states: _Optional[_Mapping[str, str]] = ..., work: _Optional[_Mapping[str, _cloudburst_pb2.WorkDone]] = ..., items: _Optional[_Mapping[str, int]] = ...) -> None: ...

class CallProgress(_message.Message):
    __slots__ = ("id", "run", "progress")
    ID_FIELD_NUMBER: _ClassVar[int]
    RUN_FIELD_NUMBER: _ClassVar[int]
    PROGRESS_FIELD_NUMBER: _ClassVar[int]
    id: str
    run: int
    progress: _cloudburst_pb2.Progress
    def __init__(self, id: _Optional[str] = ..., run: _Optional[int] = ..., progress: _Optional[_Union[_cloudburst_pb2.Progress, _Mapping]] = ...) -> None: ...

class Answers(_message.Message):
    __slots__ = ("caller", "stream", "number", "progress", "ids", "values")
    CALLER_FIELD_NUMBER: _ClassVar[int]
    STREAM_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    PROGRESS_FIELD_NUMBER: _ClassVar[int]
    IDS_FIELD_NUMBER: _ClassVar[int]
    VALUES_FIELD_NUMBER: _ClassVar[int]
    caller: str
    stream: int
    number: int
    progress: _containers.RepeatedCompositeFieldContainer[CallProgress]
    ids: _containers.RepeatedScalarFieldContainer[str]
    values: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, caller: _Optional[str] = ..., stream: _Optional[int] = ..., number: _Optional[int] = ..., progress: _Optional[_Iterable[_Union[CallProgress, _Mapping]]] = ..., ids: _Optional[_Iterable[str]] = ..., values: _Optional[_Iterable[bytes]] = ...) -> None: ...

class Run(_message.Message):
    __slots__ = ("session", "first", "header", "functions", "codes", "ids", "arguments", "receipt", "oldest", "headers", "failures", "is_pinned")
    SESSION_FIELD_NUMBER: _ClassVar[int]
    FIRST_FIELD_NUMBER: _ClassVar[int]
    HEADER_FIELD_NUMBER: _ClassVar[int]
    FUNCTIONS_FIELD_NUMBER: _ClassVar[int]
    CODES_FIELD_NUMBER: _ClassVar[int]
    IDS_FIELD_NUMBER: _ClassVar[int]
    ARGUMENTS_FIELD_NUMBER: _ClassVar[int]
    RECEIPT_FIELD_NUMBER: _ClassVar[int]
    OLDEST_FIELD_NUMBER: _ClassVar[int]
    HEADERS_FIELD_NUMBER: _ClassVar[int]
    FAILURES_FIELD_NUMBER: _ClassVar[int]
    IS_PINNED_FIELD_NUMBER: _ClassVar[int]
    session: int
    first: int
    header: bytes
    functions: _containers.RepeatedScalarFieldContainer[str]
    codes: _containers.RepeatedScalarFieldContainer[int]
    ids: _containers.RepeatedScalarFieldContainer[str]
    arguments: _containers.RepeatedScalarFieldContainer[bytes]
    receipt: Receipt
    oldest: int
    headers: _containers.RepeatedScalarFieldContainer[bytes]
    failures: _containers.RepeatedScalarFieldContainer[int]
    is_pinned: bool
    def __init__(self, session: _Optional[int] = ..., first: _Optional[int] = ..., header: _Optional[bytes] = ..., functions: _Optional[_Iterable[str]] = ..., codes: _Optional[_Iterable[int]] = ..., ids: _Optional[_Iterable[str]] = ..., arguments: _Optional[_Iterable[bytes]] = ..., receipt: _Optional[_Union[Receipt, _Mapping]] = ..., oldest: _Optional[int] = ..., headers: _Optional[_Iterable[bytes]] = ..., failures: _Optional[_Iterable[int]] = ..., is_pinned: bool = ...) -> None: ...

class BlobOrders(_message.Message):
    __slots__ = ("session", "remove", "keep", "writes")
    SESSION_FIELD_NUMBER: _ClassVar[int]
    REMOVE_FIELD_NUMBER: _ClassVar[int]
    KEEP_FIELD_NUMBER: _ClassVar[int]
    WRITES_FIELD_NUMBER: _ClassVar[int]
    session: int
    remove: _containers.RepeatedScalarFieldContainer[str]
    keep: _containers.RepeatedScalarFieldContainer[str]
    writes: _containers.RepeatedCompositeFieldContainer[BlobWrite]
    def __init__(self, session: _Optional[int] = ..., remove: _Optional[_Iterable[str]] = ..., keep: _Optional[_Iterable[str]] = ..., writes: _Optional[_Iterable[_Union[BlobWrite, _Mapping]]] = ...) -> None: ...

class BlobWrite(_message.Message):
    __slots__ = ("blob", "key", "lattice_type", "ttl_s")
    BLOB_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    LATTICE_TYPE_FIELD_NUMBER: _ClassVar[int]
    TTL_S_FIELD_NUMBER: _ClassVar[int]
    blob: _cloudburst_pb2.BlobRef
    key: str
    lattice_type: int
    ttl_s: int
    def __init__(self, blob: _Optional[_Union[_cloudburst_pb2.BlobRef, _Mapping]] = ..., key: _Optional[str] = ..., lattice_type: _Optional[int] = ..., ttl_s: _Optional[int] = ...) -> None: ...

class Outcome(_message.Message):
    __slots__ = ("run", "kind", "value", "error", "function", "lattice_type", "stored", "cannot_load", "is_stored", "is_refused", "needs_other_python")
    class Kind(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        DONE: _ClassVar[Outcome.Kind]
        FAILED: _ClassVar[Outcome.Kind]
        MAY_RETRY: _ClassVar[Outcome.Kind]
        CANCELLED: _ClassVar[Outcome.Kind]
        NOT_RUN: _ClassVar[Outcome.Kind]
        RETURNED: _ClassVar[Outcome.Kind]
        NOT_SHARED: _ClassVar[Outcome.Kind]
        INVALID: _ClassVar[Outcome.Kind]
        NO_INPUT: _ClassVar[Outcome.Kind]
    DONE: Outcome.Kind
    FAILED: Outcome.Kind
    MAY_RETRY: Outcome.Kind
    CANCELLED: Outcome.Kind
    NOT_RUN: Outcome.Kind
    RETURNED: Outcome.Kind
    NOT_SHARED: Outcome.Kind
    INVALID: Outcome.Kind
    NO_INPUT: Outcome.Kind
    RUN_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    FUNCTION_FIELD_NUMBER: _ClassVar[int]
    LATTICE_TYPE_FIELD_NUMBER: _ClassVar[int]
    STORED_FIELD_NUMBER: _ClassVar[int]
    CANNOT_LOAD_FIELD_NUMBER: _ClassVar[int]
    IS_STORED_FIELD_NUMBER: _ClassVar[int]
    IS_REFUSED_FIELD_NUMBER: _ClassVar[int]
    NEEDS_OTHER_PYTHON_FIELD_NUMBER: _ClassVar[int]
    run: int
    kind: Outcome.Kind
    value: bytes
    error: str
    function: str
    lattice_type: int
    stored: bytes
    cannot_load: bool
    is_stored: bool
    is_refused: bool
    needs_other_python: bool
    def __init__(self, run: _Optional[int] = ..., kind: _Optional[_Union[Outcome.Kind, str]] = ..., value: _Optional[bytes] = ..., error: _Optional[str] = ..., function: _Optional[str] = ..., lattice_type: _Optional[int] = ..., stored: _Optional[bytes] = ..., cannot_load: bool = ..., is_stored: bool = ..., is_refused: bool = ..., needs_other_python: bool = ...) -> None: ...

class Report(_message.Message):
    __slots__ = ("number", "progress", "runs", "values", "outcomes", "missed", "lost_until", "notes")
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    PROGRESS_FIELD_NUMBER: _ClassVar[int]
    RUNS_FIELD_NUMBER: _ClassVar[int]
    VALUES_FIELD_NUMBER: _ClassVar[int]
    OUTCOMES_FIELD_NUMBER: _ClassVar[int]
    MISSED_FIELD_NUMBER: _ClassVar[int]
    LOST_UNTIL_FIELD_NUMBER: _ClassVar[int]
    NOTES_FIELD_NUMBER: _ClassVar[int]
    number: int
    progress: _containers.RepeatedCompositeFieldContainer[CallProgress]
    runs: _containers.RepeatedScalarFieldContainer[int]
    values: _containers.RepeatedScalarFieldContainer[bytes]
    outcomes: _containers.RepeatedCompositeFieldContainer[Outcome]
    missed: _containers.RepeatedScalarFieldContainer[int]
    lost_until: int
    notes: _containers.RepeatedCompositeFieldContainer[RunNote]
    def __init__(self, number: _Optional[int] = ..., progress: _Optional[_Iterable[_Union[CallProgress, _Mapping]]] = ..., runs: _Optional[_Iterable[int]] = ..., values: _Optional[_Iterable[bytes]] = ..., outcomes: _Optional[_Iterable[_Union[Outcome, _Mapping]]] = ..., missed: _Optional[_Iterable[int]] = ..., lost_until: _Optional[int] = ..., notes: _Optional[_Iterable[_Union[RunNote, _Mapping]]] = ...) -> None: ...

class RunNote(_message.Message):
    __slots__ = ("run", "fetch_us", "overlaps", "has_waited", "run_us", "arguments")
    RUN_FIELD_NUMBER: _ClassVar[int]
    FETCH_US_FIELD_NUMBER: _ClassVar[int]
    OVERLAPS_FIELD_NUMBER: _ClassVar[int]
    HAS_WAITED_FIELD_NUMBER: _ClassVar[int]
    RUN_US_FIELD_NUMBER: _ClassVar[int]
    ARGUMENTS_FIELD_NUMBER: _ClassVar[int]
    run: int
    fetch_us: int
    overlaps: bool
    has_waited: bool
    run_us: int
    arguments: str
    def __init__(self, run: _Optional[int] = ..., fetch_us: _Optional[int] = ..., overlaps: bool = ..., has_waited: bool = ..., run_us: _Optional[int] = ..., arguments: _Optional[str] = ...) -> None: ...

class KeptBlob(_message.Message):
    __slots__ = ("name", "is_missing", "error")
    NAME_FIELD_NUMBER: _ClassVar[int]
    IS_MISSING_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    name: str
    is_missing: bool
    error: str
    def __init__(self, name: _Optional[str] = ..., is_missing: bool = ..., error: _Optional[str] = ...) -> None: ...
