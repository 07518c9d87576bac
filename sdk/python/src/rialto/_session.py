"""Exec sessions: connections that carry a process's standard streams in frames."""

from __future__ import annotations

import json
import ssl
import struct
from collections import deque
from collections.abc import Mapping, Sequence
from enum import IntEnum

from . import errors
from ._connection import allow_stalls, interrupt, wait_for
from ._transport import Deadline, Interrupted, Request, Transport, path

_HEADER = struct.Struct("<BI")
_PAYLOAD_BYTES_MAX = 64 << 10
_WOULD_BLOCK = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)


class Frame(IntEnum):
    """The kinds of frames."""

    OPEN = 1
    INPUT = 2
    END_OF_INPUT = 3
    OUTPUT = 6
    ERROR_OUTPUT = 7
    ENDED = 8
    FAILED = 9


class Session:
    """A process in a task's container. Input is sent while `receive` waits, so neither direction blocks the other."""

    def __init__(
        self,
        transport: Transport,
        task: str,
        command: Sequence[str],
        *,
        has_input: bool,
        environment: Mapping[str, str] | None = None,
        user: str | None = None,
        working_dir: str | None = None,
    ) -> None:
        variables = [f"{name}={value}" for name, value in (environment or {}).items()]
        options = {"environment": variables, "user": user, "working_dir": working_dir, "input": has_input}
        opening = json.dumps({"exec": {"command": list(command), **options}}).encode()
        if len(opening) > _PAYLOAD_BYTES_MAX:
            raise ValueError(f"the command and its environment exceed {_PAYLOAD_BYTES_MAX} bytes")
        self._transport, self._task = transport, task
        self._connection = transport.upgrade(Request("GET", path("tasks", task, "exec"), upgrade="rialto-session"))
        self._socket = self._connection.sock
        self._socket.setblocking(False)
        self._outgoing: deque[bytes] = deque()
        self._incoming = bytearray()
        self._queue(Frame.OPEN, opening)

    def write(self, data: bytes) -> None:
        """Queues standard input."""
        for start in range(0, len(data), _PAYLOAD_BYTES_MAX):
            self._queue(Frame.INPUT, data[start : start + _PAYLOAD_BYTES_MAX])

    def write_all(self, data: bytes) -> None:
        """Queues all standard input of a process that may take any time to read it."""
        allow_stalls(self._socket)
        self.write(data)
        self.end_input()

    def end_input(self) -> None:
        self._queue(Frame.END_OF_INPUT, b"")

    def receive(self, timeout: float | None = None) -> tuple[int, bytes] | None:
        """Returns the kind and the payload of the next frame, or `None` after the timeout."""
        deadline = Deadline(timeout)
        while (frame := self._decode()) is None:
            self._send()
            if not self._read() and not wait_for(
                self._socket, None if timeout is None else deadline.left(), writable=bool(self._outgoing)
            ):
                return None
        if frame[0] == Frame.FAILED:
            raise errors.from_body(json.loads(frame[1]))
        return frame

    def interrupt(self) -> None:
        """Makes `receive` raise `Interrupted`. Any thread may call it."""
        interrupt(self._socket)

    def close(self) -> None:
        """Closes the connection. The process gets SIGHUP if it still runs."""
        self._connection.close()

    def _queue(self, kind: Frame, payload: bytes) -> None:
        self._outgoing.append(_HEADER.pack(kind, len(payload)) + payload)

    def _send(self) -> None:
        try:
            while self._outgoing:
                rest = self._outgoing[0][self._socket.send(self._outgoing[0]) :]
                self._outgoing.popleft()
                if rest:
                    self._outgoing.appendleft(rest)
        except _WOULD_BLOCK:
            pass
        except OSError:
            # The process may have ended without reading its input. Its last frames can still be read.
            self._outgoing.clear()

    def _read(self) -> bool:
        try:
            data = self._socket.recv(2 * _PAYLOAD_BYTES_MAX)
        except _WOULD_BLOCK:
            return False
        except OSError as error:
            if isinstance(error, TimeoutError):
                self._transport.avoid(self._connection.address)
            raise Interrupted(f"lost the connection to {self._task}: {error}") from None
        if not data:
            raise Interrupted(f"lost the connection to {self._task}")
        self._incoming += data
        return True

    def _decode(self) -> tuple[int, bytes] | None:
        if len(self._incoming) < _HEADER.size:
            return None
        kind, length = _HEADER.unpack_from(self._incoming)
        if length > _PAYLOAD_BYTES_MAX:
            raise Interrupted(f"{self._task} sent a frame of {length} bytes, which is too long")
        end = _HEADER.size + length
        if len(self._incoming) < end:
            return None
        payload = bytes(self._incoming[_HEADER.size : end])
        del self._incoming[:end]
        return kind, payload


def exit_code(payload: bytes) -> int:
    """Returns the exit code in an `ENDED` frame."""
    return int.from_bytes(payload, "little", signed=True)
