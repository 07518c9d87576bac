"""The queue of calls: divides them into batches, completes their futures, and retries those of lost workers."""

from __future__ import annotations

import pickle
import threading
from collections import deque
from collections.abc import Iterable, Sequence
from concurrent.futures import Future, InvalidStateError
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from .. import errors
from ._worker import BATCH_BYTES_MAX, Outcome


class RemoteTraceback(Exception):
    """The traceback of a worker. It is the `__cause__` of the exception that a future raises."""


@dataclass(slots=True)
class Call:
    """A pickled function, its pickled arguments, and the future of its result."""

    function: bytes
    arguments: bytes
    future: Future[Any]
    is_started: bool = False
    losses: int = 0
    # Its batch has crashed a worker. It now runs alone, so that the faulty call uses up only its own retries.
    is_suspect: bool = False

    def complete(self, outcome: Outcome, worker: str) -> None:
        data, traceback = outcome
        try:
            value = pickle.loads(data)
        except BaseException as error:
            if traceback is None:
                return self.fail(error)
            value = None
        if traceback is None:
            # The pool fails all futures when it breaks.
            with suppress(InvalidStateError):
                self.future.set_result(value)
            return
        if not isinstance(value, BaseException):
            value = errors.RemoteError(traceback.strip().splitlines()[-1])
        value.__cause__ = RemoteTraceback(f"in {worker}:\n{traceback.rstrip()}")
        self.fail(value)

    def fail(self, error: BaseException) -> None:
        with suppress(InvalidStateError):
            self.future.set_exception(error)


class CallQueue:
    """The calls that have not finished. It is thread-safe, and completes futures outside its lock."""

    def __init__(self, retries: int) -> None:
        self._retries = retries
        self._lock = threading.Lock()
        self._has_calls = threading.Condition(self._lock)
        self._waiting: deque[Call] = deque()
        self._taken = 0
        self._is_closed = False
        self._error: BaseException | None = None

    def __len__(self) -> int:
        return len(self._waiting) + self._taken

    def put(self, call: Call) -> None:
        with self._lock:
            if self._is_closed:
                raise RuntimeError("cannot schedule new futures after shutdown")
            if self._error:
                raise errors.BrokenPool(str(self._error))
            self._waiting.append(call)
            self._has_calls.notify()

    def wait(self, timeout: float) -> bool:
        """Waits for a call or for `wake`. Returns whether a call is waiting."""
        with self._lock:
            if not self._waiting:
                self._has_calls.wait(timeout)
            return bool(self._waiting)

    def wake(self) -> None:
        with self._lock:
            self._has_calls.notify_all()

    def take(self, most: int, workers: int) -> list[Call]:
        """Returns a batch of up to `most` calls, and leaves a fair share to the other workers."""
        batch: list[Call] = []
        size = 0
        with self._lock:
            most = min(most, -(-len(self._waiting) // max(1, workers)))
            while self._waiting and len(batch) < most and size < BATCH_BYTES_MAX:
                if batch and (batch[0].is_suspect or self._waiting[0].is_suspect):
                    break
                call = self._waiting.popleft()
                if call.is_started or call.future.set_running_or_notify_cancel():
                    call.is_started = True
                    is_same = batch and batch[-1].function == call.function
                    size += len(call.arguments) + (0 if is_same else len(call.function))
                    batch.append(call)
            self._taken += len(batch)
        return batch

    def finish(self, count: int) -> None:
        """Records that the futures of `count` taken calls are complete."""
        with self._lock:
            self._taken -= count

    def give_back(self, calls: Sequence[Call]) -> None:
        """Puts taken calls at the front of the queue."""
        with self._lock:
            if (error := self._error) is None:
                self._waiting.extendleft(reversed(calls))
                self._has_calls.notify(len(calls))
            self._taken -= len(calls)
        if error:
            _fail(calls, error)

    def retry(self, calls: Iterable[Call], cause: str, *, is_crash: bool) -> None:
        """Queues the calls of a lost worker again, or fails those that have no retry left."""
        again = []
        for call in calls:
            call.losses += 1
            call.is_suspect |= is_crash
            if call.losses <= self._retries or self._error:
                again.append(call)
            else:
                call.fail(errors.WorkerLost(f"gave up on the call after attempt {call.losses}: {cause}"))
                self.finish(1)
        self.give_back(again)

    def close(self, *, cancel: bool) -> None:
        """Refuses further calls. With `cancel`, it also cancels those that have not started."""
        with self._lock:
            self._is_closed = True
            cancelled = [call for call in self._waiting if cancel and not call.is_started]
            self._waiting = deque(call for call in self._waiting if not cancel or call.is_started)
        for call in cancelled:
            call.future.cancel()
            call.future.set_running_or_notify_cancel()

    def abort(self, error: BaseException) -> None:
        """Fails the waiting calls, and those that are given back later. The first error stays."""
        with self._lock:
            error = self._error = self._error or error
            waiting, self._waiting = self._waiting, deque()
        _fail(waiting, error)

    def is_over(self) -> bool:
        """Whether no call will run any more."""
        with self._lock:
            # Without a worker, no other thread removes the cancelled calls.
            while self._waiting and self._waiting[0].future.cancelled():
                self._waiting.popleft().future.set_running_or_notify_cancel()
            return self._error is not None or (self._is_closed and len(self) == 0)


def _fail(calls: Iterable[Call], error: BaseException) -> None:
    for call in calls:
        if call.is_started or call.future.set_running_or_notify_cancel():
            call.fail(error)
