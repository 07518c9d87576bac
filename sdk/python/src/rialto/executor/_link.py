"""The connection to one worker: starts its process, feeds it batches, and starts it again after a crash."""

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
from .._transport import Backoff, Deadline, Transport
from . import _worker
from ._calls import Call, CallQueue
from ._channel import Channel, Crashed

_log = logging.getLogger(__name__)

_BATCH_CALLS_MAX = 4096
_BATCH_GROWTH = 4
# An idle link checks its session at this interval.
_IDLE_SECONDS = 0.5
_EXIT_SECONDS = 1.0
# An eviction can end a process before its event arrives. A link waits this long for the event.
_EVICTION_SECONDS = 2.0
_STARTS_MAX = 3
_ERROR_TAIL_CHARACTERS = 2000


@dataclass(frozen=True)
class Shared:
    """What the links of one pool have in common."""

    transport: Transport
    calls: CallQueue
    python: str
    startup: list[bytes]
    # The pickled function and arguments of the initializer.
    initializer: tuple[bytes, bytes] | None
    count_workers: Callable[[], int]
    # The pickled call that installs packages.
    install: tuple[bytes, bytes] | None
    is_spare: bool


class _NotInstalled(Exception):
    """The worker cannot install its packages."""


class Link:
    """A thread that serves one worker task."""

    def __init__(self, shared: Shared, task: str) -> None:
        self._shared, self._task = shared, task
        self._lock = threading.Lock()
        self._channel: Channel | None = None
        self._running: deque[Call] = deque()
        self._received = bytearray()
        self._function = b""
        self._decoder = codecs.getincrementaldecoder("utf-8")("replace")
        self._error_tail = ""
        self._end_cause: str | None = None
        self._is_retired = False
        self._is_aborted = False
        self._has_crashed = False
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

    def abort(self, cause: str, *, is_crash: bool = False) -> None:
        """Gives up the worker at once. Its calls return to the queue. With `is_crash`, one of them may be to blame."""
        with self._lock:
            self._is_retired, self._end_cause = True, cause
            self._is_aborted = True
            self._has_crashed |= is_crash
            if self._channel:
                self._channel.interrupt()

    def _run(self) -> None:
        try:
            self._supervise()
        except BaseException as error:
            broken = error if isinstance(error, errors.BrokenPool) else errors.BrokenPool(f"{self._task}: {error!r}")
            self._shared.calls.abort(broken)
            self._shared.calls.give_back(self._running)
        finally:
            self.retire()

    def _supervise(self) -> None:
        """Runs one process after another, until the link is retired or the task is out of reach."""
        backoff, failed_starts = Backoff(), 0
        while not self._is_retired:
            has_started = False
            channel = Channel(self._shared.transport, self._task, self._shared.python, self._show, self._is_wanted)
            try:
                with closing(channel):
                    self._start(channel)
                    has_started = self.is_ready = True
                    return self._serve(channel)
            except errors.BrokenPool:
                raise
            except _NotInstalled as error:
                self.failure = f"cannot install the packages in {self._task}: {error}"
                return
            except (errors.Denied, errors.Invalid) as error:
                raise errors.BrokenPool(f"cannot start a worker in {self._task}: {error}") from None
            except errors.RialtoError as error:
                # The process may still run, so the task gets no second one. The pool removes it.
                self._give_up_calls(error)
                self.failure = None if self._is_retired else f"cannot reach a worker: {error}"
                return
            except Crashed as error:
                is_crash = self._give_up_calls(error)
                failed_starts = 0 if has_started else failed_starts + is_crash
                if failed_starts >= _STARTS_MAX and not self._is_retired:
                    raise errors.BrokenPool(f"cannot start a worker: {error}\n{self._error_tail}".strip()) from None

            if has_started:
                backoff = Backoff()
            elif not self._is_retired:
                backoff.pause()

    def _is_wanted(self) -> bool:
        """A task that is being stopped can still finish its batch."""
        return not self._is_retired or bool(self._running)

    def _give_up_calls(self, error: Exception) -> bool:
        """Returns the running calls to the queue. Returns whether the worker has crashed by itself."""
        is_evicted = self._shared.is_spare and self.preempted.wait(_EVICTION_SECONDS if self._running else 0)
        is_crash = not is_evicted and (self._has_crashed or (isinstance(error, Crashed) and not self._end_cause))
        cause = self._end_cause or str(error)
        _log.info("%s; %d calls are affected", cause, len(self._running))

        with self._lock:
            self._channel, self.idle_since = None, None
            lost, self._running = self._running, deque()
        if is_evicted:
            self._shared.calls.give_back(lost)
        else:
            self._shared.calls.retry(lost, cause, is_crash=is_crash)
        return is_crash

    def _start(self, channel: Channel) -> None:
        with self._lock:
            self._channel = channel
            if self._is_aborted:
                channel.interrupt()
        self._received.clear()
        self._function, self._error_tail = b"", ""

        for message in self._shared.startup:
            channel.write(message)
        if self._shared.install and (error := self._prepare(channel, self._shared.install)):
            raise _NotInstalled(error)
        # This call also shows that the worker has started.
        if error := self._prepare(channel, self._shared.initializer or (pickle.dumps(int), pickle.dumps(((), {})))):
            raise errors.BrokenPool(f"the initializer failed in {self._task}: {error!r}") from error

    def _prepare(self, channel: Channel, pickled: tuple[bytes, bytes]) -> BaseException | None:
        """Runs a call of the pool's own, and returns its exception."""
        call = Call(*pickled, Future())
        self._send(channel, [call])
        call.complete(self._reply(channel)[0][0], self._task)
        return call.future.exception()

    def _serve(self, channel: Channel) -> None:
        calls, most = self._shared.calls, 1
        self.idle_since = time.monotonic()
        while not self._is_retired:
            has_calls = calls.wait(_IDLE_SECONDS)
            # A process that ended while it was idle must not cost a call one of its attempts.
            self._receive(channel, 0)
            with self._lock:
                if has_calls and not self._is_retired:
                    self._running.extend(calls.take(most, self._shared.count_workers()))
                if not self._running:
                    continue
                self.idle_since = None
            # A batch should take half the time after which the worker cuts it short.
            fitting = int(self._run_batch(channel) * _worker.BATCH_SECONDS / 2)
            most = max(1, min(fitting, _BATCH_GROWTH * most, _BATCH_CALLS_MAX))
            self.idle_since = time.monotonic()
        # Output may still be on its way.
        channel.end_input()
        deadline = Deadline(_EXIT_SECONDS)
        with suppress(errors.RialtoError, Crashed):
            while deadline.left() and self._receive(channel, deadline.left()):
                pass

    def _run_batch(self, channel: Channel) -> float:
        """Runs the taken calls, or returns them to the queue. Returns the worker's rate in calls per second."""
        self._send(channel, self._running)
        completed, seconds = 0, 0.0
        while self._running:
            outcomes, returned, seconds = self._reply(channel)
            if returned:
                self._shared.calls.give_back([self._running.pop() for _ in range(returned)][::-1])
            for outcome in outcomes:
                self._running[0].complete(outcome, self._task)
                self._running.popleft()
            self._shared.calls.finish(len(outcomes))
            completed += len(outcomes)
        return completed / max(seconds, 1e-6)

    def _send(self, channel: Channel, calls: deque[Call] | list[Call]) -> None:
        batch = []
        for call in calls:
            batch.append((None if call.function == self._function else call.function, call.arguments))
            self._function = call.function
        channel.write(_worker.encode(batch))

    def _reply(self, channel: Channel) -> tuple[list[_worker.Outcome], int, float]:
        start = _worker.LENGTH.size
        while len(self._received) < start:
            self._receive(channel)
        end = start + _worker.LENGTH.unpack_from(self._received)[0]
        while len(self._received) < end:
            self._receive(channel)
        outcomes, returned, seconds = pickle.loads(self._received[start:end])
        del self._received[:end]
        return outcomes, returned, seconds

    def _receive(self, channel: Channel, timeout: float | None = None) -> bool:
        """Collects the next bytes of the replies. Returns whether there were any."""
        data = channel.receive(timeout)
        self._received += data or b""
        return data is not None

    def _show(self, printed: bytes) -> None:
        text = self._decoder.decode(printed)
        self._error_tail = (self._error_tail + text)[-_ERROR_TAIL_CHARACTERS:]
        with suppress(OSError, ValueError):
            print(text, end="", file=sys.stderr, flush=True)
