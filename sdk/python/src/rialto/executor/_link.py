"""The connection to one worker: starts its process, feeds it batches, and starts it again after a failure."""

from __future__ import annotations

import codecs
import logging
import pickle
import sys
import threading
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import closing, suppress
from dataclasses import dataclass

from .. import errors
from .._session import Frame, Session, exit_code
from .._transport import Backoff, Deadline, Transport
from . import _shipping, _worker
from ._calls import Call, CallQueue

_log = logging.getLogger(__name__)

_BATCH_CALLS_MAX = 4096
_BATCH_GROWTH = 4
# An idle link checks its session at this interval.
_IDLE_SECONDS = 0.5
_EXIT_SECONDS = 1.0
# An eviction can end a session before its event arrives. A link waits this long for the event.
_EVICTION_SECONDS = 2.0
_STARTS_MAX = 3
_GREETING_SECONDS = 60.0
_GREETING_BYTES_MAX = 1 << 16
_ERROR_TAIL_CHARACTERS = 2000


@dataclass(frozen=True)
class Shared:
    """What the links of one pool have in common."""

    transport: Transport
    calls: CallQueue
    python: str
    startup: bytes
    # The pickled function and arguments of the initializer.
    initializer: tuple[bytes, bytes] | None
    count_workers: Callable[[], int]
    # The pickled call that installs packages.
    install: tuple[bytes, bytes] | None
    is_spare: bool


class _Crashed(Exception):
    """The worker's process has ended."""


class _NotInstalled(Exception):
    """The worker cannot install its packages."""


class Link:
    """A thread that serves one worker task."""

    def __init__(self, shared: Shared, task: str) -> None:
        self._shared, self._task = shared, task
        self._lock = threading.Lock()
        self._session: Session | None = None
        self._running: deque[Call] = deque()
        self._received = bytearray()
        self._function = b""
        self._decoder = codecs.getincrementaldecoder("utf-8")("replace")
        self._error_tail = ""
        self._end_cause: str | None = None
        self._is_retired = False
        self.preempted = threading.Event()
        """Set when the cluster preempts or evicts the task."""
        self.is_ready = False
        """Whether the worker's process has ever accepted calls."""
        self.failure: str | None = None
        """The error, if the link gave up on a task that still runs."""
        self.idle_since: float | None = None
        self.thread = threading.Thread(target=self._run, name=f"rialto-{task}", daemon=True)

    def retire(self, *, only_if_idle: bool = False) -> bool:
        """Stops taking batches. Returns whether it did so."""
        with self._lock:
            self._is_retired |= not only_if_idle or self.idle_since is not None
            return self._is_retired

    @property
    def is_active(self) -> bool:
        return not self._is_retired

    def expect_end(self, cause: str) -> None:
        """Stops taking batches, because the task is being stopped. The running batch may still finish."""
        with self._lock:
            self._is_retired, self._end_cause = True, cause

    def abort(self, cause: str) -> None:
        """Gives up the worker at once. Its calls return to the queue."""
        with self._lock:
            self._is_retired, self._end_cause = True, cause
            if self._session:
                self._session.interrupt()

    def _run(self) -> None:
        try:
            self._reconnect()
        except BaseException as error:
            broken = error if isinstance(error, errors.BrokenPool) else errors.BrokenPool(f"{self._task}: {error!r}")
            self._shared.calls.abort(broken)
            self._shared.calls.give_back(self._running)
        finally:
            self.retire()

    def _reconnect(self) -> None:
        backoff, failed_starts, cause = Backoff(), 0, ""
        # The task's events end this loop if its machine is lost. The deadline covers a machine that stays a member.
        deadline = Deadline(self._shared.transport.timeout)
        while not self._is_retired and deadline.left():
            has_started = is_crash = False
            try:
                command = [self._shared.python, "-u", "-c", _shipping.BOOTSTRAP]
                with closing(Session(self._shared.transport, self._task, command, has_input=True)) as session:
                    self._start(session)
                    has_started = self.is_ready = True
                    return self._serve(session)
            except errors.BrokenPool:
                raise
            except _NotInstalled as error:
                self.failure = f"cannot install the packages in {self._task}: {error}"
                return
            except (errors.Denied, errors.Invalid) as error:
                raise errors.BrokenPool(f"cannot start a worker in {self._task}: {error}") from None
            except (errors.RialtoError, _Crashed) as error:
                is_evicted = self._shared.is_spare and self.preempted.wait(_EVICTION_SECONDS if self._running else 0)
                is_crash = isinstance(error, _Crashed) and not self._end_cause and not is_evicted
                cause = self._end_cause or str(error)
                _log.info("%s; %d calls are affected", cause, len(self._running))
                with self._lock:
                    self._session, self.idle_since = None, None
                    lost, self._running = self._running, deque()
                if is_evicted:
                    self._shared.calls.give_back(lost)
                else:
                    self._shared.calls.retry(lost, cause, is_crash=is_crash)
                if isinstance(error, errors.ApiError) and error.code == "not_supported":
                    raise errors.BrokenPool(f"cannot start a worker: {error}") from None
                failed_starts = 0 if has_started else failed_starts + is_crash
                if failed_starts >= _STARTS_MAX:
                    raise errors.BrokenPool(f"cannot start a worker: {cause}\n{self._error_tail}".strip()) from None
            if has_started:
                backoff, deadline = Backoff(), Deadline(self._shared.transport.timeout)
            elif not self._is_retired:
                backoff.pause()
                # An installation may have taken longer than the deadline. The number of crashes has its own limit.
                deadline = Deadline(self._shared.transport.timeout) if is_crash else deadline
        self.failure = None if self._is_retired else f"cannot reach a worker: {cause}"

    def _start(self, session: Session) -> None:
        with self._lock:
            self._session = session
            if self._end_cause:
                session.interrupt()
        self._received.clear()
        self._function, self._error_tail = b"", ""
        deadline = Deadline(_GREETING_SECONDS)
        # A wrapper script or a site hook may print something before the greeting.
        while b"\n" not in (rest := self._received.partition(_shipping.GREETING)[2]):
            if len(self._received) > _GREETING_BYTES_MAX:
                raise errors.BrokenPool(f"{self._shared.python} in {self._task} is not a Python interpreter")
            if not self._receive(session, deadline.left()):
                raise _Crashed(f"{self._shared.python} in {self._task} did not start within {_GREETING_SECONDS:.0f} s")
        self._received.clear()
        if (version := rest.partition(b"\n")[0].decode(errors="replace")) != _shipping.VERSION:
            raise errors.BrokenPool(
                f"the workers run {version}, but this program runs {_shipping.VERSION}; use an image with the same "
                "version, or name its interpreter with `python=`"
            )
        session.write(self._shared.startup)
        if self._shared.install and (error := self._prepare(session, self._shared.install)):
            raise _NotInstalled(error)
        # This call also shows that the worker has started.
        if error := self._prepare(session, self._shared.initializer or (pickle.dumps(int), pickle.dumps(((), {})))):
            raise errors.BrokenPool(f"the initializer failed in {self._task}: {error!r}") from error

    def _prepare(self, session: Session, pickled: tuple[bytes, bytes]) -> BaseException | None:
        """Runs a call of the pool's own, and returns its exception."""
        call = Call(*pickled, Future())
        self._send(session, [call])
        call.complete(self._reply(session)[0][0], self._task)
        return call.future.exception()

    def _serve(self, session: Session) -> None:
        calls, most = self._shared.calls, 1
        self.idle_since = time.monotonic()
        while not self._is_retired:
            has_calls = calls.wait(_IDLE_SECONDS)
            # A session that broke while it was idle must not cost a call one of its attempts.
            while self._receive(session, 0) and not self._is_retired:
                pass
            with self._lock:
                if has_calls and not self._is_retired:
                    self._running.extend(calls.take(most, self._shared.count_workers()))
                if not self._running:
                    continue
                self.idle_since = None
            # A batch should take half the time after which the worker cuts it short.
            fitting = int(self._run_batch(session) * _worker.BATCH_SECONDS / 2)
            most = max(1, min(fitting, _BATCH_GROWTH * most, _BATCH_CALLS_MAX))
            self.idle_since = time.monotonic()
        # Output may still be on its way.
        session.end_input()
        deadline = Deadline(_EXIT_SECONDS)
        with suppress(errors.RialtoError, _Crashed):
            while deadline.left() and self._receive(session, deadline.left()):
                pass

    def _run_batch(self, session: Session) -> float:
        """Runs the taken calls, or returns them to the queue. Returns the worker's rate in calls per second."""
        self._send(session, self._running)
        completed, seconds = 0, 0.0
        while self._running:
            outcomes, returned, seconds = self._reply(session)
            if returned:
                self._shared.calls.give_back([self._running.pop() for _ in range(returned)][::-1])
            for outcome in outcomes:
                self._running[0].complete(outcome, self._task)
                self._running.popleft()
            self._shared.calls.finish(len(outcomes))
            completed += len(outcomes)
        return completed / max(seconds, 1e-6)

    def _send(self, session: Session, calls: deque[Call] | list[Call]) -> None:
        batch = []
        for call in calls:
            batch.append((None if call.function == self._function else call.function, call.arguments))
            self._function = call.function
        session.write(_worker.encode(batch))

    def _reply(self, session: Session) -> tuple[list[_worker.Outcome], int, float]:
        start = _worker.LENGTH.size
        while len(self._received) < start:
            self._receive(session)
        end = start + _worker.LENGTH.unpack_from(self._received)[0]
        while len(self._received) < end:
            self._receive(session)
        outcomes, returned, seconds = pickle.loads(self._received[start:end])
        del self._received[:end]
        return outcomes, returned, seconds

    def _receive(self, session: Session, timeout: float | None = None) -> bool:
        """Handles one frame. Returns whether there was one."""
        if (frame := session.receive(timeout)) is None:
            return False
        kind, payload = frame
        if kind == Frame.OUTPUT:
            self._received += payload
        elif kind == Frame.ERROR_OUTPUT:
            text = self._decoder.decode(payload)
            self._error_tail = (self._error_tail + text)[-_ERROR_TAIL_CHARACTERS:]
            with suppress(OSError, ValueError):
                print(text, end="", file=sys.stderr, flush=True)
        elif kind == Frame.ENDED:
            code = exit_code(payload)
            hint = ", probably because it ran out of memory" if code == 128 + 9 else ""
            raise _Crashed(f"the process in {self._task} ended with exit code {code}{hint}")
        return True
