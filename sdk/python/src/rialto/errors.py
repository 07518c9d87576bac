"""The SDK's exceptions."""

from __future__ import annotations

from collections.abc import Mapping
from concurrent.futures import BrokenExecutor
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from .changes import ChangeResult


class RialtoError(Exception):
    """The base class of the SDK's exceptions. Expired timeouts raise the built-in `TimeoutError` instead."""


class ConfigError(RialtoError):
    """An address, a context, a certificate or a token is unusable."""


class Unavailable(RialtoError, ConnectionError):
    """No peer responded in time. A change may or may not have been applied."""


class ApiError(RialtoError):
    """A peer refused a request. `code` is one of the error codes of the HTTP API."""

    def __init__(self, code: str, message: str, where: str | None = None, hint: str | None = None) -> None:
        super().__init__(code, message, where, hint)
        self.code, self.message, self.where, self.hint = code, message, where, hint

    def __str__(self) -> str:
        return self.message + (f" (at {self.where})" if self.where else "") + (f"; {self.hint}" if self.hint else "")


class Invalid(ApiError):
    """The request is malformed."""


class Denied(ApiError):
    """The token is not valid, or it lacks the permission."""


class NotFound(ApiError):
    """The object does not exist."""


class Busy(ApiError):
    """The peers stayed overloaded, or a limit stayed exhausted, until the timeout."""


class Conflict(ApiError):
    """The object's state does not allow the request."""


class StaleEpoch(Conflict):
    """Another process has taken the framework over."""


class ChangeFailed(RialtoError):
    """A change has ended without success, or its rollout is paused. `result` has the details."""

    def __init__(self, message: str, result: ChangeResult) -> None:
        super().__init__(message, result)
        self.message, self.result = message, result

    def __str__(self) -> str:
        return self.message


class TaskFailed(RialtoError):
    """The task ended without an exit code, for example because it could not start, or exited with 0 at a stop."""


class TaskLost(TaskFailed):
    """The task's machine was lost. The task may have run."""


class LockHeld(RialtoError, TimeoutError):
    """The lock did not become free within the timeout."""


class LockLost(RialtoError):
    """The lease of a held lock has expired or was revoked."""


class WorkerLost(RialtoError):
    """Each attempt of a call ended with the loss of its worker."""


class BrokenPool(RialtoError, BrokenExecutor):
    """The executor cannot run calls any more."""


class RemoteError(RialtoError):
    """Stands for an exception of a worker that could not be transferred."""


_CLASSES: dict[str, type[ApiError]] = {
    "invalid": Invalid,
    "unauthorized": Denied,
    "denied": Denied,
    "not_found": NotFound,
    "busy": Busy,
    "conflict": Conflict,
}


def from_body(body: Mapping[str, Any]) -> ApiError:
    """Returns the exception for an error of the HTTP API."""
    code, where = body["code"], body.get("where")
    kind = StaleEpoch if (code, where) == ("conflict", "epoch") else _CLASSES.get(code, ApiError)
    return kind(code, body["message"], where, body.get("hint"))
