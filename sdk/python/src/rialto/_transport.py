"""Sends requests to the cluster: reuses connections, fails over between peers and retries."""

from __future__ import annotations

import json
import logging
import math
import os
import random
import ssl
import threading
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass
from http.client import HTTPResponse
from typing import Any
from urllib.parse import quote, urlencode

from . import errors
from ._connection import BROKEN, CONNECT_SECONDS, Address, Connection, StreamResponse, interrupt
from ._peers import Peers

Json = dict[str, Any]

_log = logging.getLogger(__name__)

_SIGNED_TOKEN = "rialto-token1."
_RESPONSE_SECONDS = 30.0
_RESPONSE_BYTES_MAX = 128 << 20
_LINE_BYTES_MAX = 16 << 20
_IDLE_CONNECTIONS_MAX = 8
# An idle connection is not reused after this time, because the peer may be about to close it.
_IDLE_SECONDS = 10.0
_PAUSE_SECONDS_MIN = 0.05
_PAUSE_SECONDS_MAX = 1.0
# A context's peers are updated at this interval, and at the shorter one while none of them responds.
_REFRESH_SECONDS = 60.0
_REFRESH_SECONDS_MIN = 2.0
# The longest wait that the first request, and each later one, asks of a peer.
_FIRST_POLL_SECONDS = 15.0
_POLL_SECONDS = 60.0


@dataclass
class Request:
    """A request, and the conditions under which it is sent again."""

    method: str
    path: str
    query: Mapping[str, object] | None = None
    body: object = None
    # Whether it may be sent again after a peer may have applied it.
    repeatable: bool = True
    # The error codes after which it is sent again, in addition to `busy`.
    transient: Collection[str] = ()
    # How long one peer has to respond, and how long all attempts may take. `None` is the transport's timeout.
    response_seconds: float = _RESPONSE_SECONDS
    retry_seconds: float | None = None
    upgrade: str | None = None
    # The number of attempts that a peer has neither accepted nor refused. They may still take effect.
    unanswered: int = 0


def path(*segments: str) -> str:
    """Returns the path under `/v1` with these segments."""
    if not all(segments):
        raise ValueError("a name cannot be empty")
    return "/v1/" + "/".join(quote(segment, safe="") for segment in segments)


class Deadline:
    """The end of a timeout in seconds. `None` never ends."""

    def __init__(self, timeout: float | None) -> None:
        self._end = math.inf if timeout is None else time.monotonic() + timeout

    def left(self) -> float:
        return max(0.0, self._end - time.monotonic())


class Backoff:
    """Pauses that double up to a limit."""

    def __init__(self) -> None:
        self._seconds = _PAUSE_SECONDS_MIN

    def pause(self, at_most: float = math.inf) -> None:
        time.sleep(min(at_most, self._seconds * random.uniform(0.5, 1)))
        self._seconds = min(2 * self._seconds, _PAUSE_SECONDS_MAX)


class Interrupted(errors.Unavailable):
    """A stream or a session lost its peer."""


class Stream:
    """A response with one JSON value per line."""

    def __init__(self, transport: Transport, connection: Connection, response: HTTPResponse) -> None:
        self._transport, self._connection, self._response = transport, connection, response
        self._socket = connection.sock
        self._interrupted = False

    def __enter__(self) -> Stream:
        return self

    def __exit__(self, *_: object) -> None:
        self._response.close()
        self._connection.close()

    def interrupt(self) -> None:
        """Makes `lines` raise `Interrupted`. Any thread may call it."""
        self._interrupted = True
        interrupt(self._socket)

    def lines(self, silence: float = math.inf, deadline: Deadline | None = None) -> Iterator[Json]:
        """Yields the values. A peer that sends nothing for `silence` seconds counts as lost."""
        rest = b""
        while chunk := self._read(silence, deadline or Deadline(None)):
            *lines, rest = (rest + chunk).split(b"\n")
            if len(rest) > _LINE_BYTES_MAX:
                raise errors.RialtoError(f"{self._connection.address} sent a line of over {_LINE_BYTES_MAX} bytes")
            for line in filter(None, lines):
                value = json.loads(line)
                if "failed" not in value:
                    yield value
                elif value["failed"]["code"] == "busy":
                    raise self._lost(errors.from_body(value["failed"]))
                else:
                    raise errors.from_body(value["failed"])

    def _read(self, silence: float, deadline: Deadline) -> bytes:
        timeout = min(silence, deadline.left())
        try:
            if timeout > 0:
                self._socket.settimeout(None if timeout == math.inf else timeout)
                return self._response.read1(1 << 16)
        except BROKEN as error:
            if deadline.left() > 0:
                raise self._lost(error) from None
        raise TimeoutError("the timeout has expired")

    def _lost(self, cause: Exception) -> Interrupted:
        if not self._interrupted:
            self._transport.avoid(self._connection.address)
        return Interrupted(f"lost the connection to {self._connection.address}: {cause}")


class Transport:
    """The connections to one cluster. It is thread-safe."""

    def __init__(self, peers: Peers, namespace: str | None, timeout: float) -> None:
        self.peers, self.namespace, self.timeout = peers, namespace, timeout
        self._pid = os.getpid()
        self._lock = threading.Lock()
        self._idle: list[tuple[Connection, float]] = []
        # When each address last failed. Those that failed longest ago are tried first.
        self._failed: dict[Address, float] = {}

    @property
    def sessions_max(self) -> int:
        """The number of sessions that leaves a peer's limits on connections enough room for other requests."""
        is_task_socket = "RIALTO_TASK" in os.environ and not any(address.port for address in self.peers.addresses)
        return 48 if is_task_socket else 200

    def get(self, path: str, **query: object) -> Json:
        return self.call(Request("GET", path, query))

    def call(self, request: Request) -> Json:
        """Returns the response to a request."""
        return self._send(request, is_stream=False)[2]

    def stream(self, request: Request) -> Stream:
        """Opens a streaming response."""
        connection, response, _ = self._send(request, is_stream=True)
        return Stream(self, connection, response)

    def upgrade(self, request: Request) -> Connection:
        """Returns a connection that has switched to another protocol."""
        return self._send(request, is_stream=True)[0]

    def wait(
        self,
        path: str,
        timeout: float | None,
        what: str,
        why: Callable[[], str | None],
        holds: Callable[[Json], bool] = lambda _: True,
        /,
        **query: object,
    ) -> Json:
        """Repeats a request that waits for a condition until the condition holds.

        `holds` judges the responses of a route that also answers without it. Between requests, this logs the obstacle
        that `why` returns, if there is one.
        """
        deadline, longest = Deadline(timeout), _FIRST_POLL_SECONDS
        while True:
            seconds, longest = min(deadline.left(), longest), _POLL_SECONDS
            query["timeout_ms"] = math.ceil(seconds * 1000)
            try:
                response = self.call(Request("GET", path, query, response_seconds=seconds + _RESPONSE_SECONDS))
                if holds(response):
                    return response
            except errors.ApiError as error:
                if error.code != "timed_out":
                    raise
            if deadline.left() == 0:
                raise TimeoutError(f"timed out after {timeout} s waiting for {what}")
            if obstacle := why():
                _log.warning("still waiting for %s: %s", what, obstacle)

    def avoid(self, address: Address) -> None:
        """Makes later requests try this address last."""
        with self._lock:
            self._failed = {at: when for at, when in self._failed.items() if at in self.peers.addresses}
            self._failed[address] = time.monotonic()

    def close(self) -> None:
        """Closes the idle connections."""
        with self._lock:
            idle, self._idle = self._idle, []
        for connection, _ in idle:
            connection.close()

    def _send(self, request: Request, *, is_stream: bool) -> tuple[Connection, HTTPResponse, Json]:
        budget = self.timeout if request.retry_seconds is None else request.retry_seconds
        # The time starts with the first failure, because a request may wait at its peer for longer than the budget.
        deadline: Deadline | None = None
        backoff = Backoff()
        self.peers.refresh(_REFRESH_SECONDS)
        while True:
            failures: dict[Address, Exception] = {}
            for address in sorted(self.peers.addresses, key=lambda at: self._failed.get(at, -math.inf)):
                try:
                    connection = self._connect(address, min(CONNECT_SECONDS, request.response_seconds))
                except OSError as error:
                    failures[address] = error
                else:
                    try:
                        request.unanswered += 1
                        response = self._exchange(connection, request, is_stream)
                        request.unanswered -= 1
                        return response
                    except errors.ApiError as error:
                        request.unanswered -= error.code not in request.transient
                        if error.code != "busy" and error.code not in request.transient:
                            raise
                        failures[address] = error
                    except BROKEN as error:
                        failures[address] = error
                        if not request.repeatable:
                            self.avoid(address)
                            # An earlier peer's refusal would claim that the request had no effect.
                            raise _summary({address: error}) from None
                self.avoid(address)
                deadline = deadline or Deadline(budget)
            is_final = all(isinstance(why, PermissionError | ssl.SSLCertVerificationError) for why in failures.values())
            addresses = self.peers.addresses
            self.peers.refresh(_REFRESH_SECONDS_MIN)
            if deadline is None or deadline.left() == 0 or (is_final and addresses == self.peers.addresses):
                raise _summary(failures)
            backoff.pause(deadline.left())

    def _connect(self, address: Address, timeout: float) -> Connection:
        if os.getpid() != self._pid:
            # On a connection that it shares with its parent, a forked child could read the parent's response.
            self._pid, self._lock = os.getpid(), threading.Lock()
            self.close()
        while True:
            with self._lock:
                if not self._idle:
                    break
                connection, since = self._idle.pop()
            if connection.address == address and time.monotonic() - since < _IDLE_SECONDS and connection.is_reusable():
                return connection
            connection.close()
        return Connection(address, timeout)

    def _exchange(
        self, connection: Connection, request: Request, is_stream: bool
    ) -> tuple[Connection, HTTPResponse, Json]:
        try:
            body = None if request.body is None else json.dumps(request.body, separators=(",", ":")).encode()
            connection.sock.settimeout(request.response_seconds)
            connection.request(request.method, self._target(request), body, self._headers(connection.address, request))
            connection.response_class = StreamResponse if is_stream else HTTPResponse
            response = connection.getresponse()
            if is_stream and response.status < 300:
                return connection, response, {}
            data = response.read() if 0 <= (response.length or -1) <= _RESPONSE_BYTES_MAX else _read_limited(response)
        except BaseException:
            connection.close()
            raise
        with self._lock:
            if response.isclosed() and response.status < 300 and len(self._idle) < _IDLE_CONNECTIONS_MAX:
                self._idle.append((connection, time.monotonic()))
            else:
                connection.close()
        try:
            value = json.loads(data)
            if response.status < 300:
                return connection, response, value
            error = errors.from_body(value)
        except (ValueError, KeyError, TypeError):
            message = f"{connection.address} is not a Rialto API: it sent HTTP status {response.status} without JSON"
            raise errors.RialtoError(message) from None
        raise error

    def _target(self, request: Request) -> str:
        query = {"namespace": self.namespace, **(request.query or {})}
        pairs = [(key, "true" if value is True else value) for key, value in query.items()]
        text = urlencode([(key, value) for key, value in pairs if value is not None and value is not False])
        return f"{request.path}?{text}" if text else request.path

    def _headers(self, address: Address, request: Request) -> dict[str, str]:
        headers = {} if request.body is None else {"Content-Type": "application/json"}
        token = self.peers.token
        # A signed token limits the caller on a Unix socket too. A peer's own token has no meaning there.
        if token and (address.port or token.startswith(_SIGNED_TOKEN)):
            headers["Authorization"] = f"Bearer {token}"
        if request.upgrade:
            headers |= {"Connection": "upgrade", "Upgrade": request.upgrade}
        return headers


def _read_limited(response: HTTPResponse) -> bytes:
    data = response.read(_RESPONSE_BYTES_MAX)
    if response.read(1):
        raise errors.RialtoError(f"a response is larger than {_RESPONSE_BYTES_MAX} bytes")
    return data


def _summary(failures: Mapping[Address, Exception]) -> Exception:
    """Returns a peer's refusal if there is one, because it says more than a failed connection."""
    refusal = next((error for error in failures.values() if isinstance(error, errors.ApiError)), None)
    reasons = (f"{address}: {getattr(error, 'strerror', None) or error}" for address, error in failures.items())
    return refusal or errors.Unavailable("no peer responded: " + "; ".join(reasons))
