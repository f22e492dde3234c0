from ray_sched.wire import shared_pb2 as _shared_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class ExecutionType(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    REGULAR: _ClassVar[ExecutionType]
    MULTIEXEC: _ClassVar[ExecutionType]

class SerializerType(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    DEFAULT: _ClassVar[SerializerType]
    NUMPY: _ClassVar[SerializerType]
    STRING: _ClassVar[SerializerType]
    JSON: _ClassVar[SerializerType]
    BYTES: _ClassVar[SerializerType]
    FORM: _ClassVar[SerializerType]

class CloudburstError(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    NO_CLOUDBURST_ERROR: _ClassVar[CloudburstError]
    FUNC_NOT_FOUND: _ClassVar[CloudburstError]
    NOT_PINNED: _ClassVar[CloudburstError]
    EXECUTION_ERROR: _ClassVar[CloudburstError]
    NO_SUCH_DAG: _ClassVar[CloudburstError]
    NO_RESOURCES: _ClassVar[CloudburstError]
    DAG_ALREADY_EXISTS: _ClassVar[CloudburstError]
    UNKNOWN_INPUT: _ClassVar[CloudburstError]
    NO_SUCH_LIMIT: _ClassVar[CloudburstError]

class ConsistencyType(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    NORMAL: _ClassVar[ConsistencyType]
    SINGLE: _ClassVar[ConsistencyType]
    MULTI: _ClassVar[ConsistencyType]

class CallSource(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    CLIENT: _ClassVar[CallSource]
    STORAGE: _ClassVar[CallSource]
REGULAR: ExecutionType
MULTIEXEC: ExecutionType
DEFAULT: SerializerType
NUMPY: SerializerType
STRING: SerializerType
JSON: SerializerType
BYTES: SerializerType
FORM: SerializerType
NO_CLOUDBURST_ERROR: CloudburstError
FUNC_NOT_FOUND: CloudburstError
NOT_PINNED: CloudburstError
EXECUTION_ERROR: CloudburstError
NO_SUCH_DAG: CloudburstError
NO_RESOURCES: CloudburstError
DAG_ALREADY_EXISTS: CloudburstError
UNKNOWN_INPUT: CloudburstError
NO_SUCH_LIMIT: CloudburstError
NORMAL: ConsistencyType
SINGLE: ConsistencyType
MULTI: ConsistencyType
CLIENT: CallSource
STORAGE: CallSource

class Function(_message.Message):
    __slots__ = ("name", "body", "expires", "holder", "signature", "program", "kind", "batch_size", "batch_wait_s", "replicas", "owner", "is_resent")
    NAME_FIELD_NUMBER: _ClassVar[int]
    BODY_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_FIELD_NUMBER: _ClassVar[int]
    HOLDER_FIELD_NUMBER: _ClassVar[int]
    SIGNATURE_FIELD_NUMBER: _ClassVar[int]
    PROGRAM_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    BATCH_SIZE_FIELD_NUMBER: _ClassVar[int]
    BATCH_WAIT_S_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    OWNER_FIELD_NUMBER: _ClassVar[int]
    IS_RESENT_FIELD_NUMBER: _ClassVar[int]
    name: str
    body: bytes
    expires: bool
    holder: str
    signature: str
    program: str
    kind: str
    batch_size: int
    batch_wait_s: float
    replicas: int
    owner: str
    is_resent: bool
    def __init__(self, name: _Optional[str] = ..., body: _Optional[bytes] = ..., expires: bool = ..., holder: _Optional[str] = ..., signature: _Optional[str] = ..., program: _Optional[str] = ..., kind: _Optional[str] = ..., batch_size: _Optional[int] = ..., batch_wait_s: _Optional[float] = ..., replicas: _Optional[int] = ..., owner: _Optional[str] = ..., is_resent: bool = ...) -> None: ...

class RemoteError(_message.Message):
    __slots__ = ("cause", "pickled", "traceback", "function", "is_final", "missing_code", "input_id", "input_name", "arguments", "prints", "retry_after_s", "http_status")
    class Cause(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        RAISED: _ClassVar[RemoteError.Cause]
        EXECUTOR_DIED: _ClassVar[RemoteError.Cause]
        TIME_LIMIT: _ClassVar[RemoteError.Cause]
        NOT_STARTED: _ClassVar[RemoteError.Cause]
        CANCELLED: _ClassVar[RemoteError.Cause]
        BAD_ARGUMENTS: _ClassVar[RemoteError.Cause]
        OUT_OF_MEMORY: _ClassVar[RemoteError.Cause]
        RESULT_LOST: _ClassVar[RemoteError.Cause]
    RAISED: RemoteError.Cause
    EXECUTOR_DIED: RemoteError.Cause
    TIME_LIMIT: RemoteError.Cause
    NOT_STARTED: RemoteError.Cause
    CANCELLED: RemoteError.Cause
    BAD_ARGUMENTS: RemoteError.Cause
    OUT_OF_MEMORY: RemoteError.Cause
    RESULT_LOST: RemoteError.Cause
    CAUSE_FIELD_NUMBER: _ClassVar[int]
    PICKLED_FIELD_NUMBER: _ClassVar[int]
    TRACEBACK_FIELD_NUMBER: _ClassVar[int]
    FUNCTION_FIELD_NUMBER: _ClassVar[int]
    IS_FINAL_FIELD_NUMBER: _ClassVar[int]
    MISSING_CODE_FIELD_NUMBER: _ClassVar[int]
    INPUT_ID_FIELD_NUMBER: _ClassVar[int]
    INPUT_NAME_FIELD_NUMBER: _ClassVar[int]
    ARGUMENTS_FIELD_NUMBER: _ClassVar[int]
    PRINTS_FIELD_NUMBER: _ClassVar[int]
    RETRY_AFTER_S_FIELD_NUMBER: _ClassVar[int]
    HTTP_STATUS_FIELD_NUMBER: _ClassVar[int]
    cause: RemoteError.Cause
    pickled: bytes
    traceback: str
    function: str
    is_final: bool
    missing_code: str
    input_id: str
    input_name: str
    arguments: str
    prints: _containers.RepeatedScalarFieldContainer[str]
    retry_after_s: float
    http_status: int
    def __init__(self, cause: _Optional[_Union[RemoteError.Cause, str]] = ..., pickled: _Optional[bytes] = ..., traceback: _Optional[str] = ..., function: _Optional[str] = ..., is_final: bool = ..., missing_code: _Optional[str] = ..., input_id: _Optional[str] = ..., input_name: _Optional[str] = ..., arguments: _Optional[str] = ..., prints: _Optional[_Iterable[str]] = ..., retry_after_s: _Optional[float] = ..., http_status: _Optional[int] = ...) -> None: ...

class BlobRef(_message.Message):
    __slots__ = ("name", "size", "machines", "origins", "key", "arguments", "result_key", "digest")
    NAME_FIELD_NUMBER: _ClassVar[int]
    SIZE_FIELD_NUMBER: _ClassVar[int]
    MACHINES_FIELD_NUMBER: _ClassVar[int]
    ORIGINS_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    ARGUMENTS_FIELD_NUMBER: _ClassVar[int]
    RESULT_KEY_FIELD_NUMBER: _ClassVar[int]
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    name: str
    size: int
    machines: _containers.RepeatedScalarFieldContainer[str]
    origins: _containers.RepeatedScalarFieldContainer[str]
    key: str
    arguments: bytes
    result_key: str
    digest: bytes
    def __init__(self, name: _Optional[str] = ..., size: _Optional[int] = ..., machines: _Optional[_Iterable[str]] = ..., origins: _Optional[_Iterable[str]] = ..., key: _Optional[str] = ..., arguments: _Optional[bytes] = ..., result_key: _Optional[str] = ..., digest: _Optional[bytes] = ...) -> None: ...

class Variable(_message.Message):
    __slots__ = ("name", "value")
    NAME_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    name: str
    value: bytes
    def __init__(self, name: _Optional[str] = ..., value: _Optional[bytes] = ...) -> None: ...

class Value(_message.Message):
    __slots__ = ("body", "type", "whole", "error", "shared", "program", "sources", "named", "variables", "data_bytes", "setup", "annotation_names", "lines", "surroundings", "log_levels", "needs", "mirror", "items", "joined", "joint", "blob", "input", "parts")
    class AnnotationNamesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: bytes
        def __init__(self, key: _Optional[str] = ..., value: _Optional[bytes] = ...) -> None: ...
    class LogLevelsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: int
        def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
    BODY_FIELD_NUMBER: _ClassVar[int]
    TYPE_FIELD_NUMBER: _ClassVar[int]
    WHOLE_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    SHARED_FIELD_NUMBER: _ClassVar[int]
    PROGRAM_FIELD_NUMBER: _ClassVar[int]
    SOURCES_FIELD_NUMBER: _ClassVar[int]
    NAMED_FIELD_NUMBER: _ClassVar[int]
    VARIABLES_FIELD_NUMBER: _ClassVar[int]
    DATA_BYTES_FIELD_NUMBER: _ClassVar[int]
    SETUP_FIELD_NUMBER: _ClassVar[int]
    ANNOTATION_NAMES_FIELD_NUMBER: _ClassVar[int]
    LINES_FIELD_NUMBER: _ClassVar[int]
    SURROUNDINGS_FIELD_NUMBER: _ClassVar[int]
    LOG_LEVELS_FIELD_NUMBER: _ClassVar[int]
    NEEDS_FIELD_NUMBER: _ClassVar[int]
    MIRROR_FIELD_NUMBER: _ClassVar[int]
    ITEMS_FIELD_NUMBER: _ClassVar[int]
    JOINED_FIELD_NUMBER: _ClassVar[int]
    JOINT_FIELD_NUMBER: _ClassVar[int]
    BLOB_FIELD_NUMBER: _ClassVar[int]
    INPUT_FIELD_NUMBER: _ClassVar[int]
    PARTS_FIELD_NUMBER: _ClassVar[int]
    body: bytes
    type: SerializerType
    whole: bool
    error: RemoteError
    shared: str
    program: str
    sources: bytes
    named: bytes
    variables: _containers.RepeatedCompositeFieldContainer[Variable]
    data_bytes: int
    setup: bytes
    annotation_names: _containers.ScalarMap[str, bytes]
    lines: _containers.RepeatedCompositeFieldContainer[SourceLines]
    surroundings: bytes
    log_levels: _containers.ScalarMap[str, int]
    needs: _containers.RepeatedScalarFieldContainer[str]
    mirror: Mirror
    items: int
    joined: _containers.RepeatedScalarFieldContainer[int]
    joint: bytes
    blob: BlobRef
    input: str
    parts: _containers.RepeatedCompositeFieldContainer[Part]
    def __init__(self, body: _Optional[bytes] = ..., type: _Optional[_Union[SerializerType, str]] = ..., whole: bool = ..., error: _Optional[_Union[RemoteError, _Mapping]] = ..., shared: _Optional[str] = ..., program: _Optional[str] = ..., sources: _Optional[bytes] = ..., named: _Optional[bytes] = ..., variables: _Optional[_Iterable[_Union[Variable, _Mapping]]] = ..., data_bytes: _Optional[int] = ..., setup: _Optional[bytes] = ..., annotation_names: _Optional[_Mapping[str, bytes]] = ..., lines: _Optional[_Iterable[_Union[SourceLines, _Mapping]]] = ..., surroundings: _Optional[bytes] = ..., log_levels: _Optional[_Mapping[str, int]] = ..., needs: _Optional[_Iterable[str]] = ..., mirror: _Optional[_Union[Mirror, _Mapping]] = ..., items: _Optional[int] = ..., joined: _Optional[_Iterable[int]] = ..., joint: _Optional[bytes] = ..., blob: _Optional[_Union[BlobRef, _Mapping]] = ..., input: _Optional[str] = ..., parts: _Optional[_Iterable[_Union[Part, _Mapping]]] = ...) -> None: ...

class Mirror(_message.Message):
    __slots__ = ("variables", "values", "definitions", "is_alone", "is_from_executor", "has_caches", "only_reads")
    VARIABLES_FIELD_NUMBER: _ClassVar[int]
    VALUES_FIELD_NUMBER: _ClassVar[int]
    DEFINITIONS_FIELD_NUMBER: _ClassVar[int]
    IS_ALONE_FIELD_NUMBER: _ClassVar[int]
    IS_FROM_EXECUTOR_FIELD_NUMBER: _ClassVar[int]
    HAS_CACHES_FIELD_NUMBER: _ClassVar[int]
    ONLY_READS_FIELD_NUMBER: _ClassVar[int]
    variables: _containers.RepeatedCompositeFieldContainer[Variable]
    values: _containers.RepeatedCompositeFieldContainer[SentValue]
    definitions: _containers.RepeatedCompositeFieldContainer[SentDefinition]
    is_alone: bool
    is_from_executor: bool
    has_caches: bool
    only_reads: bool
    def __init__(self, variables: _Optional[_Iterable[_Union[Variable, _Mapping]]] = ..., values: _Optional[_Iterable[_Union[SentValue, _Mapping]]] = ..., definitions: _Optional[_Iterable[_Union[SentDefinition, _Mapping]]] = ..., is_alone: bool = ..., is_from_executor: bool = ..., has_caches: bool = ..., only_reads: bool = ...) -> None: ...

class SentValue(_message.Message):
    __slots__ = ("key", "body", "home", "has_state", "has_code", "is_renewed", "data_bytes")
    KEY_FIELD_NUMBER: _ClassVar[int]
    BODY_FIELD_NUMBER: _ClassVar[int]
    HOME_FIELD_NUMBER: _ClassVar[int]
    HAS_STATE_FIELD_NUMBER: _ClassVar[int]
    HAS_CODE_FIELD_NUMBER: _ClassVar[int]
    IS_RENEWED_FIELD_NUMBER: _ClassVar[int]
    DATA_BYTES_FIELD_NUMBER: _ClassVar[int]
    key: str
    body: bytes
    home: str
    has_state: bool
    has_code: bool
    is_renewed: bool
    data_bytes: int
    def __init__(self, key: _Optional[str] = ..., body: _Optional[bytes] = ..., home: _Optional[str] = ..., has_state: bool = ..., has_code: bool = ..., is_renewed: bool = ..., data_bytes: _Optional[int] = ...) -> None: ...

class SentDefinition(_message.Message):
    __slots__ = ("identity", "skeleton", "state", "digest", "code", "values", "is_globals", "is_named")
    IDENTITY_FIELD_NUMBER: _ClassVar[int]
    SKELETON_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    CODE_FIELD_NUMBER: _ClassVar[int]
    VALUES_FIELD_NUMBER: _ClassVar[int]
    IS_GLOBALS_FIELD_NUMBER: _ClassVar[int]
    IS_NAMED_FIELD_NUMBER: _ClassVar[int]
    identity: str
    skeleton: bytes
    state: bytes
    digest: str
    code: str
    values: _containers.RepeatedScalarFieldContainer[str]
    is_globals: bool
    is_named: bool
    def __init__(self, identity: _Optional[str] = ..., skeleton: _Optional[bytes] = ..., state: _Optional[bytes] = ..., digest: _Optional[str] = ..., code: _Optional[str] = ..., values: _Optional[_Iterable[str]] = ..., is_globals: bool = ..., is_named: bool = ...) -> None: ...

class SentSurroundings(_message.Message):
    __slots__ = ("argv", "env", "settings", "initializer")
    ARGV_FIELD_NUMBER: _ClassVar[int]
    ENV_FIELD_NUMBER: _ClassVar[int]
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    INITIALIZER_FIELD_NUMBER: _ClassVar[int]
    argv: _containers.RepeatedScalarFieldContainer[bytes]
    env: _containers.RepeatedScalarFieldContainer[bytes]
    settings: str
    initializer: bytes
    def __init__(self, argv: _Optional[_Iterable[bytes]] = ..., env: _Optional[_Iterable[bytes]] = ..., settings: _Optional[str] = ..., initializer: _Optional[bytes] = ...) -> None: ...

class Part(_message.Message):
    __slots__ = ("content", "file", "index", "key", "range")
    CONTENT_FIELD_NUMBER: _ClassVar[int]
    FILE_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    RANGE_FIELD_NUMBER: _ClassVar[int]
    content: bytes
    file: str
    index: int
    key: str
    range: FileRange
    def __init__(self, content: _Optional[bytes] = ..., file: _Optional[str] = ..., index: _Optional[int] = ..., key: _Optional[str] = ..., range: _Optional[_Union[FileRange, _Mapping]] = ...) -> None: ...

class FileRange(_message.Message):
    __slots__ = ("path", "identity", "offset", "size")
    PATH_FIELD_NUMBER: _ClassVar[int]
    IDENTITY_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    SIZE_FIELD_NUMBER: _ClassVar[int]
    path: bytes
    identity: str
    offset: int
    size: int
    def __init__(self, path: _Optional[bytes] = ..., identity: _Optional[str] = ..., offset: _Optional[int] = ..., size: _Optional[int] = ...) -> None: ...

class SourceLines(_message.Message):
    __slots__ = ("file", "first", "text", "functions")
    FILE_FIELD_NUMBER: _ClassVar[int]
    FIRST_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    FUNCTIONS_FIELD_NUMBER: _ClassVar[int]
    file: str
    first: int
    text: str
    functions: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, file: _Optional[str] = ..., first: _Optional[int] = ..., text: _Optional[str] = ..., functions: _Optional[_Iterable[str]] = ...) -> None: ...

class Arguments(_message.Message):
    __slots__ = ("values", "keywords", "hash", "dependencies", "called_with", "indexes", "inputs")
    class InputsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: bytes
        def __init__(self, key: _Optional[str] = ..., value: _Optional[bytes] = ...) -> None: ...
    VALUES_FIELD_NUMBER: _ClassVar[int]
    KEYWORDS_FIELD_NUMBER: _ClassVar[int]
    HASH_FIELD_NUMBER: _ClassVar[int]
    DEPENDENCIES_FIELD_NUMBER: _ClassVar[int]
    CALLED_WITH_FIELD_NUMBER: _ClassVar[int]
    INDEXES_FIELD_NUMBER: _ClassVar[int]
    INPUTS_FIELD_NUMBER: _ClassVar[int]
    values: _containers.RepeatedCompositeFieldContainer[Value]
    keywords: _containers.RepeatedScalarFieldContainer[str]
    hash: bytes
    dependencies: _containers.RepeatedCompositeFieldContainer[_shared_pb2.KeyVersion]
    called_with: _containers.RepeatedScalarFieldContainer[str]
    indexes: _containers.RepeatedScalarFieldContainer[int]
    inputs: _containers.ScalarMap[str, bytes]
    def __init__(self, values: _Optional[_Iterable[_Union[Value, _Mapping]]] = ..., keywords: _Optional[_Iterable[str]] = ..., hash: _Optional[bytes] = ..., dependencies: _Optional[_Iterable[_Union[_shared_pb2.KeyVersion, _Mapping]]] = ..., called_with: _Optional[_Iterable[str]] = ..., indexes: _Optional[_Iterable[int]] = ..., inputs: _Optional[_Mapping[str, bytes]] = ...) -> None: ...

class FunctionCall(_message.Message):
    __slots__ = ("name", "request_id", "arguments", "response_key", "consistency", "locations", "source_hint", "depth")
    NAME_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    ARGUMENTS_FIELD_NUMBER: _ClassVar[int]
    RESPONSE_KEY_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    LOCATIONS_FIELD_NUMBER: _ClassVar[int]
    SOURCE_HINT_FIELD_NUMBER: _ClassVar[int]
    DEPTH_FIELD_NUMBER: _ClassVar[int]
    name: str
    request_id: int
    arguments: Arguments
    response_key: str
    consistency: ConsistencyType
    locations: _containers.RepeatedScalarFieldContainer[str]
    source_hint: CallSource
    depth: int
    def __init__(self, name: _Optional[str] = ..., request_id: _Optional[int] = ..., arguments: _Optional[_Union[Arguments, _Mapping]] = ..., response_key: _Optional[str] = ..., consistency: _Optional[_Union[ConsistencyType, str]] = ..., locations: _Optional[_Iterable[str]] = ..., source_hint: _Optional[_Union[CallSource, str]] = ..., depth: _Optional[int] = ...) -> None: ...

class Progress(_message.Message):
    __slots__ = ("source", "number", "item", "lines", "is_start", "work", "arguments", "record", "read", "warning", "file")
    SOURCE_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    ITEM_FIELD_NUMBER: _ClassVar[int]
    LINES_FIELD_NUMBER: _ClassVar[int]
    IS_START_FIELD_NUMBER: _ClassVar[int]
    WORK_FIELD_NUMBER: _ClassVar[int]
    ARGUMENTS_FIELD_NUMBER: _ClassVar[int]
    RECORD_FIELD_NUMBER: _ClassVar[int]
    READ_FIELD_NUMBER: _ClassVar[int]
    WARNING_FIELD_NUMBER: _ClassVar[int]
    FILE_FIELD_NUMBER: _ClassVar[int]
    source: str
    number: int
    item: bytes
    lines: _containers.RepeatedScalarFieldContainer[str]
    is_start: bool
    work: WorkDone
    arguments: str
    record: LoggedRecord
    read: EnvironmentRead
    warning: str
    file: BlobRef
    def __init__(self, source: _Optional[str] = ..., number: _Optional[int] = ..., item: _Optional[bytes] = ..., lines: _Optional[_Iterable[str]] = ..., is_start: bool = ..., work: _Optional[_Union[WorkDone, _Mapping]] = ..., arguments: _Optional[str] = ..., record: _Optional[_Union[LoggedRecord, _Mapping]] = ..., read: _Optional[_Union[EnvironmentRead, _Mapping]] = ..., warning: _Optional[str] = ..., file: _Optional[_Union[BlobRef, _Mapping]] = ...) -> None: ...

class LoggedRecord(_message.Message):
    __slots__ = ("attributes", "is_silent")
    ATTRIBUTES_FIELD_NUMBER: _ClassVar[int]
    IS_SILENT_FIELD_NUMBER: _ClassVar[int]
    attributes: str
    is_silent: bool
    def __init__(self, attributes: _Optional[str] = ..., is_silent: bool = ...) -> None: ...

class EnvironmentRead(_message.Message):
    __slots__ = ("name", "salt", "hash")
    NAME_FIELD_NUMBER: _ClassVar[int]
    SALT_FIELD_NUMBER: _ClassVar[int]
    HASH_FIELD_NUMBER: _ClassVar[int]
    name: str
    salt: bytes
    hash: bytes
    def __init__(self, name: _Optional[str] = ..., salt: _Optional[bytes] = ..., hash: _Optional[bytes] = ...) -> None: ...

class WorkDone(_message.Message):
    __slots__ = ("done", "total", "text")
    DONE_FIELD_NUMBER: _ClassVar[int]
    TOTAL_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    done: float
    total: float
    text: str
    def __init__(self, done: _Optional[float] = ..., total: _Optional[float] = ..., text: _Optional[str] = ...) -> None: ...

class Dag(_message.Message):
    __slots__ = ("name", "functions", "connections", "colocated", "callees", "callee_kinds", "traced", "replace", "num_replicas", "program", "is_deleted", "generation")
    class FunctionReference(_message.Message):
        __slots__ = ("name", "type", "invalid_results", "gpu", "batching", "kind", "num_cpus", "memory")
        NAME_FIELD_NUMBER: _ClassVar[int]
        TYPE_FIELD_NUMBER: _ClassVar[int]
        INVALID_RESULTS_FIELD_NUMBER: _ClassVar[int]
        GPU_FIELD_NUMBER: _ClassVar[int]
        BATCHING_FIELD_NUMBER: _ClassVar[int]
        KIND_FIELD_NUMBER: _ClassVar[int]
        NUM_CPUS_FIELD_NUMBER: _ClassVar[int]
        MEMORY_FIELD_NUMBER: _ClassVar[int]
        name: str
        type: ExecutionType
        invalid_results: _containers.RepeatedScalarFieldContainer[bytes]
        gpu: bool
        batching: bool
        kind: str
        num_cpus: float
        memory: int
        def __init__(self, name: _Optional[str] = ..., type: _Optional[_Union[ExecutionType, str]] = ..., invalid_results: _Optional[_Iterable[bytes]] = ..., gpu: bool = ..., batching: bool = ..., kind: _Optional[str] = ..., num_cpus: _Optional[float] = ..., memory: _Optional[int] = ...) -> None: ...
    class Link(_message.Message):
        __slots__ = ("source", "sink")
        SOURCE_FIELD_NUMBER: _ClassVar[int]
        SINK_FIELD_NUMBER: _ClassVar[int]
        source: str
        sink: str
        def __init__(self, source: _Optional[str] = ..., sink: _Optional[str] = ...) -> None: ...
    NAME_FIELD_NUMBER: _ClassVar[int]
    FUNCTIONS_FIELD_NUMBER: _ClassVar[int]
    CONNECTIONS_FIELD_NUMBER: _ClassVar[int]
    COLOCATED_FIELD_NUMBER: _ClassVar[int]
    CALLEES_FIELD_NUMBER: _ClassVar[int]
    CALLEE_KINDS_FIELD_NUMBER: _ClassVar[int]
    TRACED_FIELD_NUMBER: _ClassVar[int]
    REPLACE_FIELD_NUMBER: _ClassVar[int]
    NUM_REPLICAS_FIELD_NUMBER: _ClassVar[int]
    PROGRAM_FIELD_NUMBER: _ClassVar[int]
    IS_DELETED_FIELD_NUMBER: _ClassVar[int]
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    name: str
    functions: _containers.RepeatedCompositeFieldContainer[Dag.FunctionReference]
    connections: _containers.RepeatedCompositeFieldContainer[Dag.Link]
    colocated: _containers.RepeatedScalarFieldContainer[str]
    callees: _containers.RepeatedScalarFieldContainer[str]
    callee_kinds: _containers.RepeatedScalarFieldContainer[str]
    traced: _containers.RepeatedScalarFieldContainer[str]
    replace: bool
    num_replicas: int
    program: str
    is_deleted: bool
    generation: int
    def __init__(self, name: _Optional[str] = ..., functions: _Optional[_Iterable[_Union[Dag.FunctionReference, _Mapping]]] = ..., connections: _Optional[_Iterable[_Union[Dag.Link, _Mapping]]] = ..., colocated: _Optional[_Iterable[str]] = ..., callees: _Optional[_Iterable[str]] = ..., callee_kinds: _Optional[_Iterable[str]] = ..., traced: _Optional[_Iterable[str]] = ..., replace: bool = ..., num_replicas: _Optional[int] = ..., program: _Optional[str] = ..., is_deleted: bool = ..., generation: _Optional[int] = ...) -> None: ...

class DagCall(_message.Message):
    __slots__ = ("name", "function_args", "response_address", "consistency", "output_key", "client_id", "continuation", "depth", "inputs")
    class FunctionArgsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: Arguments
        def __init__(self, key: _Optional[str] = ..., value: _Optional[_Union[Arguments, _Mapping]] = ...) -> None: ...
    class InputsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: bytes
        def __init__(self, key: _Optional[str] = ..., value: _Optional[bytes] = ...) -> None: ...
    NAME_FIELD_NUMBER: _ClassVar[int]
    FUNCTION_ARGS_FIELD_NUMBER: _ClassVar[int]
    RESPONSE_ADDRESS_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    OUTPUT_KEY_FIELD_NUMBER: _ClassVar[int]
    CLIENT_ID_FIELD_NUMBER: _ClassVar[int]
    CONTINUATION_FIELD_NUMBER: _ClassVar[int]
    DEPTH_FIELD_NUMBER: _ClassVar[int]
    INPUTS_FIELD_NUMBER: _ClassVar[int]
    name: str
    function_args: _containers.MessageMap[str, Arguments]
    response_address: str
    consistency: ConsistencyType
    output_key: str
    client_id: str
    continuation: Continuation
    depth: int
    inputs: _containers.ScalarMap[str, bytes]
    def __init__(self, name: _Optional[str] = ..., function_args: _Optional[_Mapping[str, Arguments]] = ..., response_address: _Optional[str] = ..., consistency: _Optional[_Union[ConsistencyType, str]] = ..., output_key: _Optional[str] = ..., client_id: _Optional[str] = ..., continuation: _Optional[_Union[Continuation, _Mapping]] = ..., depth: _Optional[int] = ..., inputs: _Optional[_Mapping[str, bytes]] = ...) -> None: ...

class Continuation(_message.Message):
    __slots__ = ("name", "id", "result", "call")
    NAME_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    RESULT_FIELD_NUMBER: _ClassVar[int]
    CALL_FIELD_NUMBER: _ClassVar[int]
    name: str
    id: str
    result: bytes
    call: DagCall
    def __init__(self, name: _Optional[str] = ..., id: _Optional[str] = ..., result: _Optional[bytes] = ..., call: _Optional[_Union[DagCall, _Mapping]] = ...) -> None: ...

class GenericResponse(_message.Message):
    __slots__ = ("success", "response_id", "error", "retry_after_ms", "refused", "reasons", "advice", "joined", "needs_primary", "is_stopping", "is_store_down")
    class JoinedEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    SUCCESS_FIELD_NUMBER: _ClassVar[int]
    RESPONSE_ID_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    RETRY_AFTER_MS_FIELD_NUMBER: _ClassVar[int]
    REFUSED_FIELD_NUMBER: _ClassVar[int]
    REASONS_FIELD_NUMBER: _ClassVar[int]
    ADVICE_FIELD_NUMBER: _ClassVar[int]
    JOINED_FIELD_NUMBER: _ClassVar[int]
    NEEDS_PRIMARY_FIELD_NUMBER: _ClassVar[int]
    IS_STOPPING_FIELD_NUMBER: _ClassVar[int]
    IS_STORE_DOWN_FIELD_NUMBER: _ClassVar[int]
    success: bool
    response_id: str
    error: CloudburstError
    retry_after_ms: int
    refused: _containers.RepeatedCompositeFieldContainer[GenericResponse]
    reasons: _containers.RepeatedScalarFieldContainer[str]
    advice: bytes
    joined: _containers.ScalarMap[str, str]
    needs_primary: bool
    is_stopping: bool
    is_store_down: bool
    def __init__(self, success: bool = ..., response_id: _Optional[str] = ..., error: _Optional[_Union[CloudburstError, str]] = ..., retry_after_ms: _Optional[int] = ..., refused: _Optional[_Iterable[_Union[GenericResponse, _Mapping]]] = ..., reasons: _Optional[_Iterable[str]] = ..., advice: _Optional[bytes] = ..., joined: _Optional[_Mapping[str, str]] = ..., needs_primary: bool = ..., is_stopping: bool = ..., is_store_down: bool = ...) -> None: ...

class DagSchedule(_message.Message):
    __slots__ = ("id", "dag", "target_function", "consistency", "triggers", "locations", "arguments", "response_address", "output_key", "client_id", "start_time", "continuation", "depth")
    class LocationsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    class ArgumentsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: Arguments
        def __init__(self, key: _Optional[str] = ..., value: _Optional[_Union[Arguments, _Mapping]] = ...) -> None: ...
    ID_FIELD_NUMBER: _ClassVar[int]
    DAG_FIELD_NUMBER: _ClassVar[int]
    TARGET_FUNCTION_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    TRIGGERS_FIELD_NUMBER: _ClassVar[int]
    LOCATIONS_FIELD_NUMBER: _ClassVar[int]
    ARGUMENTS_FIELD_NUMBER: _ClassVar[int]
    RESPONSE_ADDRESS_FIELD_NUMBER: _ClassVar[int]
    OUTPUT_KEY_FIELD_NUMBER: _ClassVar[int]
    CLIENT_ID_FIELD_NUMBER: _ClassVar[int]
    START_TIME_FIELD_NUMBER: _ClassVar[int]
    CONTINUATION_FIELD_NUMBER: _ClassVar[int]
    DEPTH_FIELD_NUMBER: _ClassVar[int]
    id: str
    dag: Dag
    target_function: str
    consistency: ConsistencyType
    triggers: _containers.RepeatedScalarFieldContainer[str]
    locations: _containers.ScalarMap[str, str]
    arguments: _containers.MessageMap[str, Arguments]
    response_address: str
    output_key: str
    client_id: str
    start_time: float
    continuation: Continuation
    depth: int
    def __init__(self, id: _Optional[str] = ..., dag: _Optional[_Union[Dag, _Mapping]] = ..., target_function: _Optional[str] = ..., consistency: _Optional[_Union[ConsistencyType, str]] = ..., triggers: _Optional[_Iterable[str]] = ..., locations: _Optional[_Mapping[str, str]] = ..., arguments: _Optional[_Mapping[str, Arguments]] = ..., response_address: _Optional[str] = ..., output_key: _Optional[str] = ..., client_id: _Optional[str] = ..., start_time: _Optional[float] = ..., continuation: _Optional[_Union[Continuation, _Mapping]] = ..., depth: _Optional[int] = ...) -> None: ...

class DagTrigger(_message.Message):
    __slots__ = ("id", "target_function", "source", "arguments", "version_locations", "dependencies")
    class VersionLocationsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: _shared_pb2.KeyVersionList
        def __init__(self, key: _Optional[str] = ..., value: _Optional[_Union[_shared_pb2.KeyVersionList, _Mapping]] = ...) -> None: ...
    ID_FIELD_NUMBER: _ClassVar[int]
    TARGET_FUNCTION_FIELD_NUMBER: _ClassVar[int]
    SOURCE_FIELD_NUMBER: _ClassVar[int]
    ARGUMENTS_FIELD_NUMBER: _ClassVar[int]
    VERSION_LOCATIONS_FIELD_NUMBER: _ClassVar[int]
    DEPENDENCIES_FIELD_NUMBER: _ClassVar[int]
    id: str
    target_function: str
    source: str
    arguments: Arguments
    version_locations: _containers.MessageMap[str, _shared_pb2.KeyVersionList]
    dependencies: _containers.RepeatedCompositeFieldContainer[_shared_pb2.KeyVersion]
    def __init__(self, id: _Optional[str] = ..., target_function: _Optional[str] = ..., source: _Optional[str] = ..., arguments: _Optional[_Union[Arguments, _Mapping]] = ..., version_locations: _Optional[_Mapping[str, _shared_pb2.KeyVersionList]] = ..., dependencies: _Optional[_Iterable[_Union[_shared_pb2.KeyVersion, _Mapping]]] = ...) -> None: ...
