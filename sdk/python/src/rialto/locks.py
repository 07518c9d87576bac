"""Locks and elections. Both are queues in the lock group, and exclude those of the CLI and of etcd clients."""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass

from . import errors
from ._transport import Backoff, Deadline, Interrupted, Json, Request, Stream, Transport, path

# A lease counts as expired this much earlier, because the clocks of two machines run at different rates.
_CLOCK_DRIFT = 0.02
_RENEWALS_PER_TTL = 3
_RETRY_SECONDS = 0.1
_RELEASE_SECONDS = 5.0
# The lock group has no leader at the moment.
_TRANSIENT = ("unreachable", "timed_out")


def _now() -> float:
    """Returns a time that keeps counting while the computer is suspended."""
    return time.clock_gettime(time.CLOCK_BOOTTIME) if hasattr(time, "CLOCK_BOOTTIME") else time.time()


class _Lease:
    """A lock session. One thread renews it. Another reports its loss on time, even while a renewal hangs."""

    def __init__(self, transport: Transport, ttl: int, on_lost: Callable[[_Lease], None]) -> None:
        self._transport, self._on_lost = transport, on_lost
        self._ended = threading.Event()
        self._wake = threading.Event()
        sent = _now()
        granted = transport.call(
            Request("POST", path("locks", "sessions"), None, {"ttl_seconds": ttl}, True, _TRANSIENT)
        )
        self.id: str = granted["session"]
        self._ttl: int = granted["ttl_seconds"]
        self._extend(sent)

    def start(self) -> None:
        for target in (self._renew, self._watch):
            threading.Thread(target=target, name=f"rialto-lease-{self.id}", daemon=True).start()

    def is_valid(self) -> bool:
        return not self._ended.is_set() and _now() < self._expiry

    def end(self) -> None:
        """Revokes the lease. If no peer responds, it expires by itself."""
        self._ended.set()
        self._wake.set()
        seconds = min(_RELEASE_SECONDS, self._ttl)
        request = Request("DELETE", path("locks", "sessions", self.id), response_seconds=seconds, retry_seconds=seconds)
        with suppress(errors.RialtoError):
            self._transport.call(request)

    def _extend(self, sent: float) -> None:
        self._expiry = sent + self._ttl * (1 - _CLOCK_DRIFT)

    def _renew(self) -> None:
        pause = interval = self._ttl / _RENEWALS_PER_TTL
        # A short response timeout leaves the time to try another peer.
        target = path("locks", "sessions", self.id, "renew")
        request = Request("POST", target, transient=_TRANSIENT, response_seconds=interval / 2, retry_seconds=0)
        while not self._ended.wait(pause) and self.is_valid():
            sent = _now()
            try:
                self._transport.call(request)
            except (errors.NotFound, errors.Denied):
                self._expiry = -math.inf
                self._wake.set()
            except errors.RialtoError:
                pause = _RETRY_SECONDS
            else:
                pause = interval
                if self.is_valid():
                    self._extend(sent)

    def _watch(self) -> None:
        while self.is_valid():
            # The timer of `wait` stops while the computer is suspended.
            self._wake.wait(min(1.0, self._expiry - _now()))
        if not self._ended.is_set():
            self._on_lost(self)


class Lock:
    """A lock. As a context manager, it returns the fencing token, and raises `LockLost` at the end if it was lost."""

    def __init__(
        self,
        transport: Transport,
        name: str,
        *,
        value: str,
        ttl: int,
        timeout: float | None,
        on_lost: Callable[[], object] | None,
    ) -> None:
        self._transport, self._value, self._ttl, self._timeout, self._on_lost = transport, value, ttl, timeout, on_lost
        self._guard = threading.Lock()
        self._lease: _Lease | None = None
        self._waiting: tuple[_Lease, Stream] | None = None
        self.name = name
        self.lost = threading.Event()
        """Set when the lease of the held lock expires or is revoked."""

    def __enter__(self) -> int:
        return self.acquire()

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        try:
            if kind is None and self._lease:
                self.check()
        finally:
            self.release()

    @property
    def held(self) -> bool:
        """Whether this process holds the lock now."""
        lease = self._lease
        return lease is not None and lease.is_valid()

    def check(self) -> None:
        """Raises `LockLost` unless this process holds the lock now."""
        if not self.held:
            raise errors.LockLost(f"the lock {self.name} is no longer held")

    def acquire(self) -> int:
        """Waits for the lock and returns its fencing token. Raises `LockHeld` after the timeout."""
        if self._lease:
            raise RuntimeError(f"this handle has already acquired {self.name}; release it first")
        self.lost.clear()
        deadline, backoff = Deadline(self._timeout), Backoff()
        while True:
            # Each attempt has its own lease, so that the end of an interrupted attempt cannot release a later one.
            lease = _Lease(self._transport, self._ttl, self._report_loss)
            try:
                lease.start()
                token = self._wait(lease, deadline)
                with self._guard:
                    if token is not None and lease.is_valid():
                        self._lease = lease
                        return token
            finally:
                self._waiting = None
                if self._lease is not lease:
                    lease.end()
            if deadline.left() == 0:
                raise errors.Unavailable(f"lost the connection while waiting for the lock {self.name}")
            backoff.pause(deadline.left())

    def release(self) -> None:
        """Releases the lock if this handle has acquired it."""
        with self._guard:
            lease, self._lease = self._lease, None
        if lease:
            lease.end()

    def _wait(self, lease: _Lease, deadline: Deadline) -> int | None:
        """Joins the queue. Returns the token, or `None` if the attempt must be repeated."""
        wait_ms = None if self._timeout is None else math.ceil(deadline.left() * 1000)
        body = {"session": lease.id, "value": self._value, "wait_ms": wait_ms}
        try:
            request = Request("POST", path("locks", "queues", self.name), body=body, repeatable=False)
            with self._transport.stream(request) as stream:
                self._waiting = lease, stream
                lines = stream.lines() if lease.is_valid() else ()
                return next((int(line["held"]["token"]) for line in lines if "held" in line), None)
        except errors.Unavailable:
            return None
        except errors.ApiError as error:
            if error.code in ("conflict", "timed_out"):
                raise errors.LockHeld(error.message) from None
            if error.code in ("not_found", "unreachable"):
                return None
            raise

    def _report_loss(self, lease: _Lease) -> None:
        with self._guard:
            waiting, is_holder = self._waiting, self._lease is lease
        if is_holder:
            self.lost.set()
            if self._on_lost:
                self._on_lost()
        elif waiting and waiting[0] is lease:
            waiting[1].interrupt()


@dataclass(frozen=True)
class Leader:
    """The leader of an election: the value that it campaigned with, and its fencing token."""

    value: str
    token: int


class Election:
    """An election. Candidates lead one after another, in the order of their campaigns."""

    def __init__(self, transport: Transport, name: str) -> None:
        self._transport = transport
        self.name = name

    def campaign(
        self, value: str, *, ttl: int = 15, timeout: float | None = None, on_lost: Callable[[], object] | None = None
    ) -> Lock:
        """Returns the lock whose holder is the leader. Enter it to wait for the leadership."""
        return Lock(self._transport, self.name, value=value, ttl=ttl, timeout=timeout, on_lost=on_lost)

    def leader(self) -> Leader | None:
        """Returns the current leader, if there is one."""
        return _leader(self._transport.call(self._request(follow=False)))

    def observe(self) -> Iterator[Leader | None]:
        """Yields the current leader and then each later one. `None` means that there is no leader."""
        reported: list[Leader | None] = []
        while True:
            with suppress(Interrupted), self._transport.stream(self._request(follow=True)) as stream:
                for leader in map(_leader, stream.lines()):
                    if [leader] != reported:
                        reported = [leader]
                        yield leader
            time.sleep(_RETRY_SECONDS)

    def _request(self, *, follow: bool) -> Request:
        return Request("GET", path("locks", "queues", self.name), {"follow": follow}, transient=_TRANSIENT)


def _leader(queue: Json) -> Leader | None:
    holder = queue.get("holder")
    return Leader(holder.get("value", ""), holder["token"]) if holder else None
