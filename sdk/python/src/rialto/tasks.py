"""Handles for tasks and for single runs."""

from __future__ import annotations

import secrets
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field
from typing import Any, Literal

from . import _pending, _records, errors, specs
from ._session import Frame, Session, exit_code
from ._transport import Deadline, Request, Transport, path
from .logs import Output, read_output, read_text

# How long a peer may take to learn of a change that another peer has accepted.
_GOSSIP_SECONDS = 2.0


@dataclass(frozen=True)
class TaskStatus:
    """A row of `rialto ps`. The fields are those of a task in the HTTP API."""

    task: str
    app: str
    service: str
    slot: str
    state: str
    attempt: int = 0
    machine: str | None = None
    address: str | None = None
    ports: list[dict[str, Any]] = field(default_factory=list)
    exit_code: int | None = None
    reason: str | None = None
    health: str | None = None
    oom_killed: bool = False
    lost: bool = False
    started_at: str | None = None
    ended_at: str | None = None


def describe(status: TaskStatus) -> str:
    """Returns a task's state and its cause for a message."""
    code = None if status.exit_code is None else f"exit code {status.exit_code}"
    return f"{status.task} is " + ", ".join(filter(None, [status.state, status.health, code, status.reason]))


def new_change() -> str:
    """Returns the id that makes a change to an app idempotent."""
    return secrets.token_hex(16)


class Task:
    """A task of an app, a run or a framework."""

    def __init__(self, transport: Transport, name: str) -> None:
        self._transport = transport
        self.name = name

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name}>"

    def status(self) -> TaskStatus:
        """Returns the task's current state."""
        request = Request("GET", path("tasks", self.name), transient=["not_found"], retry_seconds=_GOSSIP_SECONDS)
        try:
            return _records.parse(TaskStatus, self._transport.get(request.path))
        except errors.NotFound:
            return _records.parse(TaskStatus, self._transport.call(request))

    def wait(self, timeout: float | None = None) -> int:
        """Waits for the task to end and returns its exit code, which is 128 + N after signal N.

        Raises `TaskLost` if its machine was lost, `TaskFailed` if it ended without an exit code, and `TimeoutError`.
        It never returns 0 for a task that was stopped or cancelled, but raises `TaskFailed`.
        """
        status = self._wait("finished", timeout)
        if status.lost:
            raise errors.TaskLost(f"{self.name} was lost with {status.machine}; it may have run")
        if status.exit_code is None:
            raise errors.TaskFailed(f"{self.name} ended as {status.state}: {status.reason or 'it has no exit code'}")
        if status.exit_code == 0 and status.state != "exited":
            raise errors.TaskFailed(f"{self.name} was {status.state} before it had finished: {status.reason}")
        return status.exit_code

    def poll(self) -> int | None:
        """Like `wait`, but returns `None` at once if the task has not ended."""
        try:
            return self.wait(0)
        except TimeoutError:
            return None

    def wait_running(self, timeout: float | None = None) -> TaskStatus:
        """Waits until the task runs and is healthy, or has ended."""
        return self._wait("running", timeout)

    def logs(self) -> str:
        """Returns the standard output and error so far."""
        return read_text(self._transport, self.name)

    def follow(self) -> Iterator[Output]:
        """Yields the output from its start until the task ends."""
        return read_output(self._transport, self.name, follow=True)

    def exec(
        self,
        command: Sequence[str],
        *,
        input: bytes | None = None,
        environment: Mapping[str, str] | None = None,
        user: str | None = None,
        working_dir: str | None = None,
        timeout: float | None = None,
    ) -> subprocess.CompletedProcess[bytes]:
        """Runs a command in the task's container, once the task has started, and returns its output and exit code.

        The command is never repeated. If the connection fails, this raises `Unavailable`.
        """
        command, deadline = specs.words(command), Deadline(timeout)
        if self.status().state != "running":
            self.wait_running(timeout)
        options: dict[str, Any] = {"environment": environment, "user": user, "working_dir": working_dir}
        streams: dict[int, bytearray] = {Frame.OUTPUT: bytearray(), Frame.ERROR_OUTPUT: bytearray()}
        with closing(Session(self._transport, self.name, command, has_input=input is not None, **options)) as session:
            if input is not None:
                session.write_all(input)
            while deadline.left() and (frame := session.receive(None if timeout is None else deadline.left())):
                kind, payload = frame
                if kind == Frame.ENDED:
                    return subprocess.CompletedProcess(command, exit_code(payload), *map(bytes, streams.values()))
                if kind in streams:
                    streams[kind] += payload
        raise TimeoutError(f"{command[0]} did not end in {self.name} within {timeout} s")

    def _wait(self, until: Literal["running", "finished"], timeout: float | None) -> TaskStatus:
        # A wait fails at once at a peer that does not know the task yet.
        self.status()

        def why() -> str | None:
            status = self.status()
            if status.state == "pending":
                return _pending.explain(self._transport, self.name).text
            # A task may take any time to finish.
            return None if until == "finished" and status.state == "running" else describe(status)

        row = self._transport.wait(path("tasks", self.name), timeout, f"{self.name} to be {until}", why, wait=until)
        return _records.parse(TaskStatus, row)


class Run(Task):
    """A single run, as `rialto run` starts. As a context manager, it kills the task at the end of the block."""

    def __init__(self, transport: Transport, app: str) -> None:
        super().__init__(transport, f"{app}.run.1")
        self.app = app
        self._killed = False

    @classmethod
    def start(cls, transport: Transport, service: Mapping[str, Any], name: str | None, retries: int) -> Run:
        change = new_change()
        run = cls(transport, name or f"run-{change[22:]}")
        service = {"restart": "no", "on_lost": {"retry": retries}, **service}
        body = {"app": run.app, "change": change, "spec": {"services": {"run": service}, "single_run": True}}
        transport.call(Request("POST", path("runs"), body=body))
        return run

    def __enter__(self) -> Run:
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()

    def kill(self) -> None:
        """Sends the stop signal, and SIGKILL after the grace period. It does not wait. The logs stay readable."""
        body = {"change": new_change(), "replicas": 0}
        with suppress(errors.NotFound):
            self.status()
            self._transport.call(Request("POST", path("apps", self.app, "scale"), body=body))
        self._killed = True

    def wait(self, timeout: float | None = None) -> int:
        try:
            return super().wait(timeout)
        except errors.NotFound:
            if self._killed:
                raise errors.TaskFailed(f"{self.name} was killed before it started") from None
            raise
