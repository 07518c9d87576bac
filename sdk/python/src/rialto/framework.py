"""The framework API, for programs that manage their own tasks."""

from __future__ import annotations

import json
import logging
import math
import threading
import time
from collections import Counter, deque
from collections.abc import Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from . import _records, errors, specs
from ._transport import Backoff, Deadline, Interrupted, Json, Request, Stream, Transport, path
from .tasks import Task

_log = logging.getLogger(__name__)

_BATCH_TASKS_MAX = 1000
# Below the API's limit for a request body.
_BATCH_BYTES_MAX = 512 << 10
_ACK_SECONDS = 0.1
_RETRY_SECONDS = 0.3
# A peer repeats a call for up to 20 s, even after the client has lost its connection.
_DOUBT_SECONDS = 25.0
_RENEW_SECONDS_MAX = 10.0
# A stream without an event or a heartbeat for this long has lost its peer.
_SILENCE_SECONDS = 20.0
# The framework's leader is changing.
_TRANSIENT = ("timed_out", "unreachable")


@dataclass(frozen=True)
class NamedTask:
    """A task with an id of the framework's choice. It has either a `template` or the `group` whose template it uses."""

    id: str
    template: Mapping[str, Any] | None = None
    group: str | None = None
    command: Sequence[str] = ()
    environment: Mapping[str, str] | None = None
    labels: Mapping[str, str] | None = None
    """Text that the task's events repeat."""
    prefer_machines: Sequence[str] = ()
    prefer_volumes: Sequence[str] = ()


@dataclass(frozen=True)
class Event:
    """A change of a task's state. It is the task's last event if and only if `finished` is true."""

    cursor: str
    id: str
    task: str
    state: str
    finished: bool
    at: int
    group: str | None = None
    machine: str | None = None
    address: str | None = None
    exit_code: int | None = None
    cause: str | None = None
    reason: str | None = None
    rank: int | None = None
    duplicate: bool = False
    labels: dict[str, str] = field(default_factory=dict)

    def describe(self) -> str:
        """Returns the state and its cause for a message."""
        code = None if self.exit_code is None else f"exit code {self.exit_code}"
        cause = self.cause.replace("_", " ") if self.cause and self.cause != self.state else None
        details = ", ".join(filter(None, [cause, code, self.reason]))
        return f"{self.task}: {self.state}" + (f" ({details})" if details else "")


@dataclass(frozen=True)
class FrameworkState:
    """A framework's state. `tasks` has the latest event of each unfinished or unacknowledged task, as of `cursor`."""

    name: str
    epoch: int
    failover_seconds: int
    groups: list[dict[str, Any]]
    counts: dict[str, int]
    share: float
    cursor: str
    tasks: list[Event]


def read_state(transport: Transport, name: str, *, passive: bool) -> FrameworkState:
    """Returns a framework's state. A passive read does not keep the framework alive."""
    fields = transport.get(path("frameworks", name), passive=passive)
    return _records.parse(FrameworkState, {**fields, "tasks": [_records.parse(Event, row) for row in fields["tasks"]]})


class Framework:
    """An open framework. A thread keeps it alive and acknowledges the events that the program has handled.

    A `with` block that ends normally closes the framework. After an exception, the tasks stay for a successor.
    """

    def __init__(
        self, transport: Transport, name: str, *, failover: int, priority: int | None, epoch: int | None
    ) -> None:
        self._transport = transport
        self.name = name
        self._lock = threading.Lock()
        self._detached = threading.Event()
        self._stream: Stream | None = None
        self._is_reading = False
        # The last event that the program has handled, the last that may be acknowledged, and the last that was.
        self._handled: str | None = None
        self._releasable: str | None = None
        self._acknowledged: str | None = None
        # An acknowledged id would start again if a launch repeated it. Acknowledgements therefore stop before the end
        # of a task whose launch may still take effect.
        self._launching: Counter[str] = Counter()
        self._in_doubt: deque[tuple[float, Counter[str]]] = deque()
        self._ended_early: set[str] = set()
        self._failover = failover
        body = {"failover_seconds": failover, "priority": priority, "epoch": epoch}
        self.epoch: int = self._call("PUT", body=body)["epoch"]
        threading.Thread(target=self._maintain, name=f"rialto-framework-{name}", daemon=True).start()

    def __repr__(self) -> str:
        return f"<Framework {self.name}, epoch {self.epoch}>"

    def __enter__(self) -> Framework:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is None and not self._detached.is_set():
            self.close()
        else:
            self.detach()

    def scale(
        self,
        group: str,
        want: int,
        template: Mapping[str, Any] | None = None,
        *,
        remove: Sequence[str] = (),
        gang: bool | None = None,
    ) -> list[str]:
        """Ends the workers in `remove`, and adds workers until the group has `want`. Returns the ids of its workers.

        A lower `want` cancels only pending workers. Call it again to replace a worker that has ended.
        """
        body = {"epoch": self.epoch, "template": template, "want": want, "remove": specs.words(remove), "gang": gang}
        return list(self._call("PUT", "groups", group, body=body).get("workers", []))

    def launch(self, tasks: Iterable[NamedTask]) -> int:
        """Submits any number of tasks in batches. Returns how many were new; a repeated id is ignored.

        The count can be too low after a failover, because the first attempt may have created some of the tasks.
        """
        created = 0
        for batch in _batches(map(_encode, tasks)):
            ids = Counter(task["id"] for task in batch)
            body = {"epoch": self.epoch, "tasks": batch}
            request = Request("POST", path("frameworks", self.name, "tasks"), body=body, transient=_TRANSIENT)
            with self._lock:
                self._launching.update(ids)
            try:
                created += self._transport.call(request)["created"]
            finally:
                if request.unanswered:
                    self._in_doubt.append((time.monotonic() + _DOUBT_SECONDS, ids))
                else:
                    self._settle(ids)
        return created

    def kill(self, id: str, grace: float | None = None) -> None:
        """Stops a task. It gets SIGKILL after `grace` seconds, by default those of its template."""
        self._call("DELETE", "tasks", id, query={"epoch": self.epoch, "grace": grace})

    def task(self, id: str) -> Task:
        """Returns the handle for a task's logs and for running commands in it."""
        return Task(self._transport, f"{self.name}.{id}")

    def state(self) -> FrameworkState:
        """Returns the groups and the tasks."""
        return read_state(self._transport, self.name, passive=False)

    def events(self, *, after: str | None = None, timeout: float | None = None) -> Generator[Event, None, None]:
        """Yields each event at least once, through any change of peer, until the framework is closed or detached.

        An event counts as handled, and is acknowledged, when the program asks for the next one. The events start after
        the cursor `after`, or else after the last handled one. Raises `TimeoutError` `timeout` seconds after the
        start, and `StaleEpoch` after a takeover.
        """
        with self._lock:
            if self._is_reading:
                raise RuntimeError("another iterator is reading this framework's events; close it first")
            self._is_reading = True
        try:
            for event in self._read_events(after, Deadline(timeout)):
                yield event
                with self._lock:
                    if event.finished and event.id in self._launching:
                        self._ended_early.add(event.id)
                    self._handled = event.cursor
                    self._release()
        finally:
            self._is_reading = False

    def detach(self) -> None:
        """Stops keeping the framework alive. Its tasks run on for the failover time, and a successor adopts them."""
        if self._stop():
            with suppress(errors.RialtoError):
                self._acknowledge()

    def close(self) -> None:
        """Stops all tasks and removes the framework."""
        self._stop()
        with suppress(errors.NotFound):
            self._call("DELETE", query={"epoch": self.epoch})

    def _stop(self) -> bool:
        with self._lock:
            was_attached = not self._detached.is_set()
            self._detached.set()
            if self._stream:
                self._stream.interrupt()
        return was_attached

    def _call(
        self, method: str, *segments: str, query: Json | None = None, body: Json | None = None, retry: bool = True
    ) -> Json:
        fields = body and {key: value for key, value in body.items() if value is not None}
        target = path("frameworks", self.name, *segments)
        request = Request(method, target, query, fields, transient=_TRANSIENT, retry_seconds=None if retry else 0)
        return self._transport.call(request)

    def _read_events(self, after: str | None, deadline: Deadline) -> Iterator[Event]:
        cursor, backoff = after or self._handled, Backoff()
        while not self._detached.is_set():
            query = {"follow": True, "epoch": self.epoch, "after": cursor}
            request = Request("GET", path("frameworks", self.name, "events"), query, transient=_TRANSIENT)
            try:
                with self._transport.stream(request) as stream:
                    with self._lock:
                        self._stream = stream
                        if self._detached.is_set():
                            return
                    for line in stream.lines(_SILENCE_SECONDS, deadline):
                        cursor, after, backoff = line["cursor"], None, Backoff()
                        yield _records.parse(Event, line)
                return
            except Interrupted:
                if not self._detached.is_set():
                    backoff.pause(deadline.left())
            except errors.Conflict as error:
                # A merge after a partition can outdate a cursor. The unacknowledged events include all unhandled ones.
                if isinstance(error, errors.StaleEpoch) or after or not cursor:
                    raise
                cursor = None
            finally:
                with self._lock:
                    self._stream = None

    def _settle(self, ids: Counter[str]) -> None:
        """Records that a launch of these ids can no longer take effect."""
        with self._lock:
            self._launching -= ids
            self._ended_early &= self._launching.keys()
            self._release()

    def _release(self) -> None:
        if not self._ended_early:
            self._releasable = self._handled

    def _acknowledge(self) -> None:
        cursor = self._releasable
        if cursor != self._acknowledged:
            self._call("POST", "ack", body={"epoch": self.epoch, "cursor": cursor}, retry=False)
            self._acknowledged = cursor

    def _maintain(self) -> None:
        renewed, warned = time.monotonic(), -math.inf
        while not self._detached.wait(_ACK_SECONDS):
            now = time.monotonic()
            while self._in_doubt and self._in_doubt[0][0] < now:
                self._settle(self._in_doubt.popleft()[1])
            try:
                # An open stream keeps the framework alive by itself.
                if self._stream is None and now - renewed >= min(self._failover / 3, _RENEW_SECONDS_MAX):
                    self._call("PUT", body={"epoch": self.epoch, "failover_seconds": self._failover}, retry=False)
                    renewed = now
                self._acknowledge()
            except errors.RialtoError as error:
                is_gone = isinstance(error, errors.NotFound) and now - renewed > self._failover
                if isinstance(error, errors.StaleEpoch) or is_gone:
                    # The program's next call raises the same error.
                    return
                if now - warned >= _RENEW_SECONDS_MAX and not self._detached.is_set():
                    _log.warning("cannot reach the framework %s: %s", self.name, error)
                    warned = now
                self._detached.wait(_RETRY_SECONDS)


def _encode(task: NamedTask) -> Json:
    prefer = {"machines": specs.words(task.prefer_machines), "volumes": specs.words(task.prefer_volumes)}
    fields = {
        "template": task.template,
        "group": task.group,
        "command": specs.words(task.command),
        "environment": task.environment,
        "labels": task.labels,
        "prefer": prefer if any(prefer.values()) else None,
    }
    return {"id": task.id, **{key: value for key, value in fields.items() if value}}


def _batches(tasks: Iterable[Json]) -> Iterator[list[Json]]:
    batch: list[Json] = []
    total = 0
    for task in tasks:
        size = len(json.dumps(task))
        if batch and (len(batch) == _BATCH_TASKS_MAX or total + size > _BATCH_BYTES_MAX):
            yield batch
            batch, total = [], 0
        batch.append(task)
        total += size
    if batch:
        yield batch
