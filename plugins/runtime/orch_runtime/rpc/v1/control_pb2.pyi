from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class StatusUp(_message.Message):
    __slots__ = ("version", "worker", "agent", "document")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    WORKER_FIELD_NUMBER: _ClassVar[int]
    AGENT_FIELD_NUMBER: _ClassVar[int]
    DOCUMENT_FIELD_NUMBER: _ClassVar[int]
    version: int
    worker: bytes
    agent: bytes
    document: bytes
    def __init__(self, version: _Optional[int] = ..., worker: _Optional[bytes] = ..., agent: _Optional[bytes] = ..., document: _Optional[bytes] = ...) -> None: ...

class Update(_message.Message):
    __slots__ = ("version", "document", "revision", "progress", "term", "redirect", "leader", "lineage", "coordinators", "large")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    DOCUMENT_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    PROGRESS_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    REDIRECT_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    LINEAGE_FIELD_NUMBER: _ClassVar[int]
    COORDINATORS_FIELD_NUMBER: _ClassVar[int]
    LARGE_FIELD_NUMBER: _ClassVar[int]
    version: int
    document: bytes
    revision: int
    progress: bytes
    term: int
    redirect: bool
    leader: str
    lineage: _containers.RepeatedCompositeFieldContainer[Start]
    coordinators: _containers.RepeatedScalarFieldContainer[str]
    large: bool
    def __init__(self, version: _Optional[int] = ..., document: _Optional[bytes] = ..., revision: _Optional[int] = ..., progress: _Optional[bytes] = ..., term: _Optional[int] = ..., redirect: _Optional[bool] = ..., leader: _Optional[str] = ..., lineage: _Optional[_Iterable[_Union[Start, _Mapping]]] = ..., coordinators: _Optional[_Iterable[str]] = ..., large: _Optional[bool] = ...) -> None: ...

class Start(_message.Message):
    __slots__ = ("name", "revision")
    NAME_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    name: str
    revision: int
    def __init__(self, name: _Optional[str] = ..., revision: _Optional[int] = ...) -> None: ...

class InspectRequest(_message.Message):
    __slots__ = ("version",)
    VERSION_FIELD_NUMBER: _ClassVar[int]
    version: int
    def __init__(self, version: _Optional[int] = ...) -> None: ...

class InspectReply(_message.Message):
    __slots__ = ("version", "status")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    STATUS_FIELD_NUMBER: _ClassVar[int]
    version: int
    status: bytes
    def __init__(self, version: _Optional[int] = ..., status: _Optional[bytes] = ...) -> None: ...

class CommandRequest(_message.Message):
    __slots__ = ("version", "name", "args")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    ARGS_FIELD_NUMBER: _ClassVar[int]
    version: int
    name: str
    args: bytes
    def __init__(self, version: _Optional[int] = ..., name: _Optional[str] = ..., args: _Optional[bytes] = ...) -> None: ...

class CommandReply(_message.Message):
    __slots__ = ("version", "redirect", "leader", "error", "revision")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    REDIRECT_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    version: int
    redirect: bool
    leader: str
    error: str
    revision: int
    def __init__(self, version: _Optional[int] = ..., redirect: _Optional[bool] = ..., leader: _Optional[str] = ..., error: _Optional[str] = ..., revision: _Optional[int] = ...) -> None: ...

class FolderRequest(_message.Message):
    __slots__ = ("version", "code")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    CODE_FIELD_NUMBER: _ClassVar[int]
    version: int
    code: str
    def __init__(self, version: _Optional[int] = ..., code: _Optional[str] = ...) -> None: ...

class StoreCodeReply(_message.Message):
    __slots__ = ("digest",)
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    digest: str
    def __init__(self, digest: _Optional[str] = ...) -> None: ...

class FolderChunk(_message.Message):
    __slots__ = ("data",)
    DATA_FIELD_NUMBER: _ClassVar[int]
    data: bytes
    def __init__(self, data: _Optional[bytes] = ...) -> None: ...

class StacksRequest(_message.Message):
    __slots__ = ("version",)
    VERSION_FIELD_NUMBER: _ClassVar[int]
    version: int
    def __init__(self, version: _Optional[int] = ...) -> None: ...

class StacksAnswer(_message.Message):
    __slots__ = ("request", "stacks")
    REQUEST_FIELD_NUMBER: _ClassVar[int]
    STACKS_FIELD_NUMBER: _ClassVar[int]
    request: str
    stacks: bytes
    def __init__(self, request: _Optional[str] = ..., stacks: _Optional[bytes] = ...) -> None: ...

class SendStacksReply(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class AttachRequest(_message.Message):
    __slots__ = ("plugin", "receiver")
    PLUGIN_FIELD_NUMBER: _ClassVar[int]
    RECEIVER_FIELD_NUMBER: _ClassVar[int]
    plugin: str
    receiver: str
    def __init__(self, plugin: _Optional[str] = ..., receiver: _Optional[str] = ...) -> None: ...

class AttachReply(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...
