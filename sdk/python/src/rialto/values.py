"""The values that a program keeps in the lock store, such as the last tick of a scheduler."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from . import errors
from ._transport import Json, Request, Transport, path

# The lock group has no leader at the moment, and has not accepted the request.
_TRANSIENT = ("unreachable",)


@dataclass(frozen=True)
class Entry:
    """A key with its value, and the revision of its last write."""

    key: str
    value: str
    revision: int


class Values:
    """The values of a namespace. A read sees every change that ended before it began.

    A change takes effect only if its conditions hold. With `lock` and `token`, it raises `LockLost` unless that fencing
    token holds that lock or election. A failed comparison raises `Conflict`. After `OutcomeUnknown`, the change may
    have taken effect, or may take effect later.
    """

    def __init__(self, transport: Transport) -> None:
        self._transport = transport

    def get(self, key: str) -> Entry | None:
        """Returns the entry of a key, or `None` if it has no value."""
        found = self._transport.call(Request("GET", path("locks", "values", key), transient=_TRANSIENT))
        return None if found["value"] is None else _entry(found)

    def entries(self, prefix: str = "") -> Iterator[Entry]:
        """Yields the entries whose keys start with `prefix`, in the order of the keys. It reads a page at a time."""
        after = None
        while True:
            query = {"prefix": prefix, "after": after}
            page = self._transport.call(Request("GET", path("locks", "values"), query, transient=_TRANSIENT))
            yield from map(_entry, page["values"])
            if not page["more"]:
                return
            after = page["values"][-1]["key"]

    def set(
        self,
        key: str,
        value: str,
        *,
        lock: str | None = None,
        token: int | None = None,
        if_revision: int | None = None,
        if_value: str | None = None,
    ) -> int:
        """Writes a value and returns its revision. With `if_revision=0`, the key must have no value."""
        body = {"value": value, "lock": lock, "token": token, "if_revision": if_revision, "if_value": if_value}
        return int(self._change("POST", key, None, body)["revision"])

    def delete(
        self, key: str, *, lock: str | None = None, token: int | None = None, if_revision: int | None = None
    ) -> bool:
        """Deletes a value. Returns whether the key had one."""
        query = {"lock": lock, "token": token, "if_revision": if_revision}
        return bool(self._change("DELETE", key, query, None)["existed"])

    def _change(self, method: str, key: str, query: Json | None, body: Json | None) -> Json:
        # A repetition could undo another program's write, or report a conflict with the first attempt.
        request = Request(method, path("locks", "values", key), query, body, repeatable=False, transient=_TRANSIENT)
        try:
            return self._transport.call(request)
        except errors.ApiError as error:
            if (error.code, error.where) == ("conflict", "token"):
                raise errors.LockLost(error.message) from None
            if error.code == "timed_out":
                raise errors.OutcomeUnknown(f"{key}: {error}") from None
            raise
        except errors.RialtoError as error:
            if request.unanswered:
                raise errors.OutcomeUnknown(f"{key}: the outcome is unknown, because {error}") from None
            raise


def _entry(fields: Json) -> Entry:
    return Entry(fields["key"], fields["value"], fields["revision"])
