from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class ReleaseSettings(_message.Message):
    __slots__ = ("modules", "setup", "env", "kind", "min_executors", "max_executors", "max_calls", "max_memory", "timeout_s", "around", "django")
    class EnvEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    MODULES_FIELD_NUMBER: _ClassVar[int]
    SETUP_FIELD_NUMBER: _ClassVar[int]
    ENV_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    MIN_EXECUTORS_FIELD_NUMBER: _ClassVar[int]
    MAX_EXECUTORS_FIELD_NUMBER: _ClassVar[int]
    MAX_CALLS_FIELD_NUMBER: _ClassVar[int]
    MAX_MEMORY_FIELD_NUMBER: _ClassVar[int]
    TIMEOUT_S_FIELD_NUMBER: _ClassVar[int]
    AROUND_FIELD_NUMBER: _ClassVar[int]
    DJANGO_FIELD_NUMBER: _ClassVar[int]
    modules: _containers.RepeatedScalarFieldContainer[str]
    setup: str
    env: _containers.ScalarMap[str, str]
    kind: str
    min_executors: int
    max_executors: int
    max_calls: int
    max_memory: int
    timeout_s: float
    around: str
    django: str
    def __init__(self, modules: _Optional[_Iterable[str]] = ..., setup: _Optional[str] = ..., env: _Optional[_Mapping[str, str]] = ..., kind: _Optional[str] = ..., min_executors: _Optional[int] = ..., max_executors: _Optional[int] = ..., max_calls: _Optional[int] = ..., max_memory: _Optional[int] = ..., timeout_s: _Optional[float] = ..., around: _Optional[str] = ..., django: _Optional[str] = ...) -> None: ...

class DeployedFunction(_message.Message):
    __slots__ = ("name", "signature", "options", "batch_size", "batch_wait_s", "replicas")
    NAME_FIELD_NUMBER: _ClassVar[int]
    SIGNATURE_FIELD_NUMBER: _ClassVar[int]
    OPTIONS_FIELD_NUMBER: _ClassVar[int]
    BATCH_SIZE_FIELD_NUMBER: _ClassVar[int]
    BATCH_WAIT_S_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    name: str
    signature: str
    options: bytes
    batch_size: int
    batch_wait_s: float
    replicas: int
    def __init__(self, name: _Optional[str] = ..., signature: _Optional[str] = ..., options: _Optional[bytes] = ..., batch_size: _Optional[int] = ..., batch_wait_s: _Optional[float] = ..., replicas: _Optional[int] = ...) -> None: ...

class AppRelease(_message.Message):
    __slots__ = ("app", "number", "state", "settings", "files", "request", "created_at", "previous", "copy_of", "functions", "error", "is_removed", "executors", "note")
    class State(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        STARTING: _ClassVar[AppRelease.State]
        SERVING: _ClassVar[AppRelease.State]
        DRAINING: _ClassVar[AppRelease.State]
        RETIRED: _ClassVar[AppRelease.State]
        FAILED: _ClassVar[AppRelease.State]
    STARTING: AppRelease.State
    SERVING: AppRelease.State
    DRAINING: AppRelease.State
    RETIRED: AppRelease.State
    FAILED: AppRelease.State
    APP_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    FILES_FIELD_NUMBER: _ClassVar[int]
    REQUEST_FIELD_NUMBER: _ClassVar[int]
    CREATED_AT_FIELD_NUMBER: _ClassVar[int]
    PREVIOUS_FIELD_NUMBER: _ClassVar[int]
    COPY_OF_FIELD_NUMBER: _ClassVar[int]
    FUNCTIONS_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    IS_REMOVED_FIELD_NUMBER: _ClassVar[int]
    EXECUTORS_FIELD_NUMBER: _ClassVar[int]
    NOTE_FIELD_NUMBER: _ClassVar[int]
    app: str
    number: int
    state: AppRelease.State
    settings: ReleaseSettings
    files: str
    request: str
    created_at: float
    previous: int
    copy_of: int
    functions: _containers.RepeatedCompositeFieldContainer[DeployedFunction]
    error: str
    is_removed: bool
    executors: int
    note: str
    def __init__(self, app: _Optional[str] = ..., number: _Optional[int] = ..., state: _Optional[_Union[AppRelease.State, str]] = ..., settings: _Optional[_Union[ReleaseSettings, _Mapping]] = ..., files: _Optional[str] = ..., request: _Optional[str] = ..., created_at: _Optional[float] = ..., previous: _Optional[int] = ..., copy_of: _Optional[int] = ..., functions: _Optional[_Iterable[_Union[DeployedFunction, _Mapping]]] = ..., error: _Optional[str] = ..., is_removed: bool = ..., executors: _Optional[int] = ..., note: _Optional[str] = ...) -> None: ...

class AppReleases(_message.Message):
    __slots__ = ("releases",)
    RELEASES_FIELD_NUMBER: _ClassVar[int]
    releases: _containers.RepeatedCompositeFieldContainer[AppRelease]
    def __init__(self, releases: _Optional[_Iterable[_Union[AppRelease, _Mapping]]] = ...) -> None: ...

class AppRequest(_message.Message):
    __slots__ = ("action", "name", "id", "settings", "number")
    class Action(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        LIST: _ClassVar[AppRequest.Action]
        DEPLOY: _ClassVar[AppRequest.Action]
        ROLLBACK: _ClassVar[AppRequest.Action]
        REMOVE: _ClassVar[AppRequest.Action]
    LIST: AppRequest.Action
    DEPLOY: AppRequest.Action
    ROLLBACK: AppRequest.Action
    REMOVE: AppRequest.Action
    ACTION_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    action: AppRequest.Action
    name: str
    id: str
    settings: ReleaseSettings
    number: int
    def __init__(self, action: _Optional[_Union[AppRequest.Action, str]] = ..., name: _Optional[str] = ..., id: _Optional[str] = ..., settings: _Optional[_Union[ReleaseSettings, _Mapping]] = ..., number: _Optional[int] = ...) -> None: ...
