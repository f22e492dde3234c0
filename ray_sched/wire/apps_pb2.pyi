from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class ReleaseSettings(_message.Message):
    __slots__ = ("modules", "setup", "env", "kind", "min_executors", "max_executors", "max_calls", "max_memory", "timeout_s", "around", "django", "is_draft", "requirements", "threads")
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
    IS_DRAFT_FIELD_NUMBER: _ClassVar[int]
    REQUIREMENTS_FIELD_NUMBER: _ClassVar[int]
    THREADS_FIELD_NUMBER: _ClassVar[int]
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
    is_draft: bool
    requirements: _containers.RepeatedScalarFieldContainer[str]
    threads: int
    def __init__(self, modules: _Optional[_Iterable[str]] = ..., setup: _Optional[str] = ..., env: _Optional[_Mapping[str, str]] = ..., kind: _Optional[str] = ..., min_executors: _Optional[int] = ..., max_executors: _Optional[int] = ..., max_calls: _Optional[int] = ..., max_memory: _Optional[int] = ..., timeout_s: _Optional[float] = ..., around: _Optional[str] = ..., django: _Optional[str] = ..., is_draft: bool = ..., requirements: _Optional[_Iterable[str]] = ..., threads: _Optional[int] = ...) -> None: ...

class DeployedFunction(_message.Message):
    __slots__ = ("name", "signature", "options", "batch_size", "batch_wait_s", "replicas", "schedules", "queue")
    NAME_FIELD_NUMBER: _ClassVar[int]
    SIGNATURE_FIELD_NUMBER: _ClassVar[int]
    OPTIONS_FIELD_NUMBER: _ClassVar[int]
    BATCH_SIZE_FIELD_NUMBER: _ClassVar[int]
    BATCH_WAIT_S_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    SCHEDULES_FIELD_NUMBER: _ClassVar[int]
    QUEUE_FIELD_NUMBER: _ClassVar[int]
    name: str
    signature: str
    options: bytes
    batch_size: int
    batch_wait_s: float
    replicas: int
    schedules: _containers.RepeatedScalarFieldContainer[bytes]
    queue: str
    def __init__(self, name: _Optional[str] = ..., signature: _Optional[str] = ..., options: _Optional[bytes] = ..., batch_size: _Optional[int] = ..., batch_wait_s: _Optional[float] = ..., replicas: _Optional[int] = ..., schedules: _Optional[_Iterable[bytes]] = ..., queue: _Optional[str] = ...) -> None: ...

class PackageLock(_message.Message):
    __slots__ = ("lines", "python", "of_kind")
    LINES_FIELD_NUMBER: _ClassVar[int]
    PYTHON_FIELD_NUMBER: _ClassVar[int]
    OF_KIND_FIELD_NUMBER: _ClassVar[int]
    lines: _containers.RepeatedScalarFieldContainer[str]
    python: str
    of_kind: str
    def __init__(self, lines: _Optional[_Iterable[str]] = ..., python: _Optional[str] = ..., of_kind: _Optional[str] = ...) -> None: ...

class DjangoQueue(_message.Message):
    __slots__ = ("options", "limit")
    OPTIONS_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    options: bytes
    limit: bytes
    def __init__(self, options: _Optional[bytes] = ..., limit: _Optional[bytes] = ...) -> None: ...

class DjangoDatabase(_message.Message):
    __slots__ = ("alias", "address", "identity", "error", "lacks_outbox")
    ALIAS_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    IDENTITY_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    LACKS_OUTBOX_FIELD_NUMBER: _ClassVar[int]
    alias: str
    address: str
    identity: str
    error: str
    lacks_outbox: bool
    def __init__(self, alias: _Optional[str] = ..., address: _Optional[str] = ..., identity: _Optional[str] = ..., error: _Optional[str] = ..., lacks_outbox: bool = ...) -> None: ...

class DjangoProject(_message.Message):
    __slots__ = ("databases", "queues", "has_outbox", "outbox_error", "queue_settings", "time_zone")
    class QueueSettingsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: DjangoQueue
        def __init__(self, key: _Optional[str] = ..., value: _Optional[_Union[DjangoQueue, _Mapping]] = ...) -> None: ...
    DATABASES_FIELD_NUMBER: _ClassVar[int]
    QUEUES_FIELD_NUMBER: _ClassVar[int]
    HAS_OUTBOX_FIELD_NUMBER: _ClassVar[int]
    OUTBOX_ERROR_FIELD_NUMBER: _ClassVar[int]
    QUEUE_SETTINGS_FIELD_NUMBER: _ClassVar[int]
    TIME_ZONE_FIELD_NUMBER: _ClassVar[int]
    databases: _containers.RepeatedCompositeFieldContainer[DjangoDatabase]
    queues: _containers.RepeatedScalarFieldContainer[str]
    has_outbox: bool
    outbox_error: str
    queue_settings: _containers.MessageMap[str, DjangoQueue]
    time_zone: str
    def __init__(self, databases: _Optional[_Iterable[_Union[DjangoDatabase, _Mapping]]] = ..., queues: _Optional[_Iterable[str]] = ..., has_outbox: bool = ..., outbox_error: _Optional[str] = ..., queue_settings: _Optional[_Mapping[str, DjangoQueue]] = ..., time_zone: _Optional[str] = ...) -> None: ...

class ReleaseFiles(_message.Message):
    __slots__ = ("folder", "identity", "files", "links", "folders", "roots", "environments", "path", "package_path", "python")
    FOLDER_FIELD_NUMBER: _ClassVar[int]
    IDENTITY_FIELD_NUMBER: _ClassVar[int]
    FILES_FIELD_NUMBER: _ClassVar[int]
    LINKS_FIELD_NUMBER: _ClassVar[int]
    FOLDERS_FIELD_NUMBER: _ClassVar[int]
    ROOTS_FIELD_NUMBER: _ClassVar[int]
    ENVIRONMENTS_FIELD_NUMBER: _ClassVar[int]
    PATH_FIELD_NUMBER: _ClassVar[int]
    PACKAGE_PATH_FIELD_NUMBER: _ClassVar[int]
    PYTHON_FIELD_NUMBER: _ClassVar[int]
    folder: bytes
    identity: FolderIdentity
    files: _containers.RepeatedCompositeFieldContainer[ReleaseFile]
    links: _containers.RepeatedCompositeFieldContainer[ReleaseLink]
    folders: _containers.RepeatedScalarFieldContainer[bytes]
    roots: _containers.RepeatedScalarFieldContainer[bytes]
    environments: _containers.RepeatedScalarFieldContainer[bytes]
    path: _containers.RepeatedScalarFieldContainer[bytes]
    package_path: _containers.RepeatedScalarFieldContainer[bytes]
    python: str
    def __init__(self, folder: _Optional[bytes] = ..., identity: _Optional[_Union[FolderIdentity, _Mapping]] = ..., files: _Optional[_Iterable[_Union[ReleaseFile, _Mapping]]] = ..., links: _Optional[_Iterable[_Union[ReleaseLink, _Mapping]]] = ..., folders: _Optional[_Iterable[bytes]] = ..., roots: _Optional[_Iterable[bytes]] = ..., environments: _Optional[_Iterable[bytes]] = ..., path: _Optional[_Iterable[bytes]] = ..., package_path: _Optional[_Iterable[bytes]] = ..., python: _Optional[str] = ...) -> None: ...

class ReleaseFile(_message.Message):
    __slots__ = ("path", "size", "pieces", "is_executable", "is_ignored")
    PATH_FIELD_NUMBER: _ClassVar[int]
    SIZE_FIELD_NUMBER: _ClassVar[int]
    PIECES_FIELD_NUMBER: _ClassVar[int]
    IS_EXECUTABLE_FIELD_NUMBER: _ClassVar[int]
    IS_IGNORED_FIELD_NUMBER: _ClassVar[int]
    path: bytes
    size: int
    pieces: _containers.RepeatedScalarFieldContainer[bytes]
    is_executable: bool
    is_ignored: bool
    def __init__(self, path: _Optional[bytes] = ..., size: _Optional[int] = ..., pieces: _Optional[_Iterable[bytes]] = ..., is_executable: bool = ..., is_ignored: bool = ...) -> None: ...

class ReleaseLink(_message.Message):
    __slots__ = ("path", "target")
    PATH_FIELD_NUMBER: _ClassVar[int]
    TARGET_FIELD_NUMBER: _ClassVar[int]
    path: bytes
    target: bytes
    def __init__(self, path: _Optional[bytes] = ..., target: _Optional[bytes] = ...) -> None: ...

class FolderIdentity(_message.Message):
    __slots__ = ("inode", "born_ns", "host", "newest", "newest_changed_ns")
    INODE_FIELD_NUMBER: _ClassVar[int]
    BORN_NS_FIELD_NUMBER: _ClassVar[int]
    HOST_FIELD_NUMBER: _ClassVar[int]
    NEWEST_FIELD_NUMBER: _ClassVar[int]
    NEWEST_CHANGED_NS_FIELD_NUMBER: _ClassVar[int]
    inode: int
    born_ns: int
    host: str
    newest: bytes
    newest_changed_ns: int
    def __init__(self, inode: _Optional[int] = ..., born_ns: _Optional[int] = ..., host: _Optional[str] = ..., newest: _Optional[bytes] = ..., newest_changed_ns: _Optional[int] = ...) -> None: ...

class FilesOffer(_message.Message):
    __slots__ = ("files", "until")
    FILES_FIELD_NUMBER: _ClassVar[int]
    UNTIL_FIELD_NUMBER: _ClassVar[int]
    files: str
    until: float
    def __init__(self, files: _Optional[str] = ..., until: _Optional[float] = ...) -> None: ...

class AppRelease(_message.Message):
    __slots__ = ("app", "number", "state", "settings", "files", "request", "created_at", "previous", "copy_of", "functions", "error", "is_removed", "django", "lock", "is_forced", "executors", "note", "packages")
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
    DJANGO_FIELD_NUMBER: _ClassVar[int]
    LOCK_FIELD_NUMBER: _ClassVar[int]
    IS_FORCED_FIELD_NUMBER: _ClassVar[int]
    EXECUTORS_FIELD_NUMBER: _ClassVar[int]
    NOTE_FIELD_NUMBER: _ClassVar[int]
    PACKAGES_FIELD_NUMBER: _ClassVar[int]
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
    django: DjangoProject
    lock: PackageLock
    is_forced: bool
    executors: int
    note: str
    packages: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, app: _Optional[str] = ..., number: _Optional[int] = ..., state: _Optional[_Union[AppRelease.State, str]] = ..., settings: _Optional[_Union[ReleaseSettings, _Mapping]] = ..., files: _Optional[str] = ..., request: _Optional[str] = ..., created_at: _Optional[float] = ..., previous: _Optional[int] = ..., copy_of: _Optional[int] = ..., functions: _Optional[_Iterable[_Union[DeployedFunction, _Mapping]]] = ..., error: _Optional[str] = ..., is_removed: bool = ..., django: _Optional[_Union[DjangoProject, _Mapping]] = ..., lock: _Optional[_Union[PackageLock, _Mapping]] = ..., is_forced: bool = ..., executors: _Optional[int] = ..., note: _Optional[str] = ..., packages: _Optional[_Iterable[str]] = ...) -> None: ...

class AppReleases(_message.Message):
    __slots__ = ("releases", "offers", "pieces", "stored")
    RELEASES_FIELD_NUMBER: _ClassVar[int]
    OFFERS_FIELD_NUMBER: _ClassVar[int]
    PIECES_FIELD_NUMBER: _ClassVar[int]
    STORED_FIELD_NUMBER: _ClassVar[int]
    releases: _containers.RepeatedCompositeFieldContainer[AppRelease]
    offers: _containers.RepeatedCompositeFieldContainer[FilesOffer]
    pieces: str
    stored: bytes
    def __init__(self, releases: _Optional[_Iterable[_Union[AppRelease, _Mapping]]] = ..., offers: _Optional[_Iterable[_Union[FilesOffer, _Mapping]]] = ..., pieces: _Optional[str] = ..., stored: _Optional[bytes] = ...) -> None: ...

class AppRequest(_message.Message):
    __slots__ = ("action", "name", "id", "settings", "number", "is_forced")
    class Action(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        LIST: _ClassVar[AppRequest.Action]
        DEPLOY: _ClassVar[AppRequest.Action]
        ROLLBACK: _ClassVar[AppRequest.Action]
        REMOVE: _ClassVar[AppRequest.Action]
        OFFER: _ClassVar[AppRequest.Action]
        WITHDRAW: _ClassVar[AppRequest.Action]
    LIST: AppRequest.Action
    DEPLOY: AppRequest.Action
    ROLLBACK: AppRequest.Action
    REMOVE: AppRequest.Action
    OFFER: AppRequest.Action
    WITHDRAW: AppRequest.Action
    ACTION_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    IS_FORCED_FIELD_NUMBER: _ClassVar[int]
    action: AppRequest.Action
    name: str
    id: str
    settings: ReleaseSettings
    number: int
    is_forced: bool
    def __init__(self, action: _Optional[_Union[AppRequest.Action, str]] = ..., name: _Optional[str] = ..., id: _Optional[str] = ..., settings: _Optional[_Union[ReleaseSettings, _Mapping]] = ..., number: _Optional[int] = ..., is_forced: bool = ...) -> None: ...
