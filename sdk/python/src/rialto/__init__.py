"""The Python SDK for Rialto. Start with `connect`; docs/programs/python.md in the repository is the manual."""

from .apps import App, Endpoint
from .changes import Change, ChangeResult
from .cluster import Cluster, connect
from .errors import (
    ApiError,
    BrokenPool,
    Busy,
    ChangeFailed,
    ConfigError,
    Conflict,
    Denied,
    Invalid,
    LockHeld,
    LockLost,
    NotFound,
    OutcomeUnknown,
    RemoteError,
    RialtoError,
    StaleEpoch,
    TaskFailed,
    TaskLost,
    Unavailable,
    WorkerLost,
)
from .executor import Executor
from .framework import Event, Framework, FrameworkState, NamedTask
from .locks import Election, Leader, Lock
from .logs import Output
from .specs import ServiceOptions, service
from .tasks import Run, Task, TaskStatus
from .values import Entry, Values

__version__ = "0.1.4"

__all__ = [
    "ApiError",
    "App",
    "BrokenPool",
    "Busy",
    "Change",
    "ChangeFailed",
    "ChangeResult",
    "Cluster",
    "ConfigError",
    "Conflict",
    "Denied",
    "Election",
    "Endpoint",
    "Entry",
    "Event",
    "Executor",
    "Framework",
    "FrameworkState",
    "Invalid",
    "Leader",
    "Lock",
    "LockHeld",
    "LockLost",
    "NamedTask",
    "NotFound",
    "OutcomeUnknown",
    "Output",
    "RemoteError",
    "RialtoError",
    "Run",
    "ServiceOptions",
    "StaleEpoch",
    "Task",
    "TaskFailed",
    "TaskLost",
    "TaskStatus",
    "Unavailable",
    "Values",
    "WorkerLost",
    "connect",
    "service",
]
