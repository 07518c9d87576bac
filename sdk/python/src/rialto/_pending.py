"""Finds out why tasks are pending, so that a wait can end or give its reason."""

from __future__ import annotations

from dataclasses import dataclass

from . import errors
from ._transport import Request, Transport, path

# A wait logs its reason after this time, and then at the interval.
WARNING_SECONDS = 15.0
WARNING_INTERVAL_SECONDS = 60.0

_RESPONSE_SECONDS = 5.0
# The reasons of machines that only an operator can remove, and those of machines that were not examined.
_UNFIT = {"too-small", "constraint", "forbidden", "no-image", "no-executor"}
_AWAY = {"down", "draining"}


@dataclass(frozen=True)
class Obstacles:
    """The reasons of the machines that do not accept a task: their codes, and a text for users."""

    codes: frozenset[str]
    text: str

    @property
    def fits_no_machine(self) -> bool:
        return bool(self.codes) and self.codes <= _UNFIT

    @property
    def fits_no_available_machine(self) -> bool:
        return bool(self.codes & _UNFIT) and self.codes <= _UNFIT | _AWAY


def explain(transport: Transport, name: str) -> Obstacles:
    """Explains an app, a framework or a task. It has no codes if no task is unplaced, or if no peer responds."""
    request = Request("GET", path("explain", name), response_seconds=_RESPONSE_SECONDS, retry_seconds=0)
    try:
        services = transport.call(request)["services"]
    except errors.RialtoError:
        services = []
    machines = [row for service in services for row in service["machines"]]
    texts = [row["text"] for row in machines] or [row["why"] for service in services for row in service["tasks"]]
    cli = f"rialto --namespace {transport.namespace}" if transport.namespace else "rialto"
    text = "; ".join(dict.fromkeys(texts)) or f"see `{cli} ps {name}`"
    return Obstacles(frozenset(row["code"] for row in machines), text)
