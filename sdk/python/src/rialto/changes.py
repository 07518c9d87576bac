"""Handles for the changes of apps, and their results."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from . import _records, errors
from ._transport import Transport, path


@dataclass(frozen=True)
class ChangeResult:
    """What became of a change, or what it waits for. The fields are those of `GET /v1/changes/{change}`.

    `state` is `open`, `succeeded`, `failed`, `rolled_back`, `superseded` or `cancelled`.
    """

    id: str = ""
    kind: str = ""
    state: str = "open"
    app: str | None = None
    machine: str | None = None
    author: str = ""
    asked_at: str = ""
    ended_at: str | None = None
    reason: str | None = None
    service: str | None = None
    task: str | None = None
    replaced_by: str | None = None
    last_good: str | None = None
    awaits_promotion: list[str] = field(default_factory=list)
    paused: list[str] = field(default_factory=list)
    running_jobs: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    recorded: bool = False


def is_settled(fields: Mapping[str, Any]) -> bool:
    """Whether a change has ended, or cannot go on without a user."""
    return fields["state"] != "open" or bool(fields.get("awaits_promotion") or fields.get("paused"))


def wait_for_result(
    transport: Transport, target: str, timeout: float | None, what: str, why: Callable[[], str | None], **query: object
) -> ChangeResult:
    """Returns the result from a route that has one, once it is settled."""
    return _records.parse(ChangeResult, transport.wait(target, timeout, what, why, is_settled, **query))


def require_success(result: ChangeResult) -> ChangeResult:
    """Raises `ChangeFailed` unless a settled change has succeeded, or its canaries await promotion."""
    if result.paused:
        raise errors.ChangeFailed(f"the rollout of {', '.join(result.paused)} is paused", result)
    if result.state not in ("succeeded", "open"):
        change = f"the {result.kind or 'change'} of {result.app or result.machine}"
        cause = f": {result.reason}" if result.reason else ""
        raise errors.ChangeFailed(f"{change} ended as {result.state}{cause}", result)
    return result


class Change:
    """A deploy, a rollback, a restart, a scale or a drain. Any peer knows its result by its ID."""

    def __init__(self, transport: Transport, id: str) -> None:
        self._transport = transport
        self.id = id

    def __repr__(self) -> str:
        return f"<Change {self.id}>"

    def result(self) -> ChangeResult:
        """Returns the result at once. Raises `NotFound` if the peer does not know the change, or is too old."""
        return _records.parse(ChangeResult, self._transport.get(path("changes", self.id), timeout_ms=0))

    def wait(self, timeout: float | None = None) -> ChangeResult:
        """Waits until the change has succeeded, or its canaries await promotion. Raises `ChangeFailed` otherwise."""
        target, what = path("changes", self.id), f"change {self.id}"
        return require_success(wait_for_result(self._transport, target, timeout, what, lambda: self.result().reason))
