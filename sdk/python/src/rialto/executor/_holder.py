"""Keeps a worker's process and its streams while the pool has no session. It is sent as source, like `_worker`.

The *holder* is the parent of the worker's process, and belongs to no exec session. The process of each session only
hands its standard input and output to the holder, and waits until the holder lets go of them.

Both directions carry records. Each side keeps what it has sent until the other confirms it, up to `WINDOW_BYTES`, and
a new session continues at the offsets that the two sides exchange. So no byte is lost or delivered twice.
"""

from __future__ import annotations

import errno
import os
import select
import signal
import socket
import struct
import sys
import time
import traceback
from contextlib import suppress
from enum import IntEnum
from typing import Any, NoReturn

WINDOW_BYTES = 4 << 20
# Each side confirms what it has received at this interval.
CONFIRM_BYTES = 256 << 10
# After the window has been full for this long, printed output is dropped, so that a call which prints keeps running.
STALL_SECONDS = 2.0
# The exit code of a session's process that finds no holder to resume with.
GONE = 75

_HEADER = struct.Struct("<BI")
_NUMBER = struct.Struct("<q")
_CREDENTIALS = struct.Struct("iII")
# One read of this size empties a pipe.
_PIPE_BYTES_MAX = 1 << 20
_READ_BYTES = 1 << 16
_ATTACH_SECONDS = 5.0
_PR_SET_PDEATHSIG = 1


class Record(IntEnum):
    """The kinds of records."""

    # From the pool: requests for the worker. An empty record ends them.
    REQUESTS = 1
    # From the holder: the worker's replies, what it prints, and its exit code.
    REPLIES = 2
    PRINTED = 3
    ENDED = 4
    # From the pool, the bytes of the holder's records that it has. From the holder, the bytes of requests that it has
    # passed on. Each session begins with one of the holder's, which no offset counts.
    CONFIRMED = 5


def encode(kind: Record, payload: bytes | bytearray | memoryview | int) -> bytes:
    data = _NUMBER.pack(payload) if isinstance(payload, int) else payload
    return _HEADER.pack(kind, len(data)) + data


def decode(buffer: bytearray) -> tuple[int, bytes] | None:
    """Removes the first record from the buffer, if it is complete."""
    if len(buffer) < _HEADER.size:
        return None

    kind, length = _HEADER.unpack_from(buffer)
    end = _HEADER.size + length
    if len(buffer) < end:
        return None

    payload = bytes(buffer[_HEADER.size : end])
    del buffer[:end]
    return kind, payload


def number(payload: bytes) -> int:
    return int(_NUMBER.unpack(payload)[0])


class _Attachment:
    """The streams of one session."""

    def __init__(self, plug: socket.socket, streams: list[int], offset: int) -> None:
        # The session's process ends when this socket closes, and the reverse.
        self.plug = plug
        self.input, self.output = streams
        self.offset = offset
        self.incoming = bytearray()
        for stream in streams:
            os.set_blocking(stream, False)

    def close(self) -> None:
        os.close(self.input)
        os.close(self.output)
        self.plug.close()


class _Holder:
    """Moves bytes between the worker's pipes and the current session. It never blocks on either."""

    def __init__(self, listener: socket.socket, worker: int, requests: int, replies: int, printed: int) -> None:
        self._listener = listener
        self._worker: int | None = worker
        self._requests: int | None = requests
        self._sources = {printed: Record.PRINTED, replies: Record.REPLIES}
        self._session: _Attachment | None = None

        # The requests that the worker has yet to read, and the bytes that it has read and that the pool knows of.
        self._pending = bytearray()
        self._passed = 0
        self._reported = 0
        self._has_all_requests = False

        # The records that the pool has not confirmed, and the offset of the first.
        self._kept = bytearray()
        self._confirmed = 0
        self._full_since: float | None = None
        self._dropped = 0

        self._signals, wakeup = os.pipe()
        for descriptor in (requests, replies, printed, wakeup):
            os.set_blocking(descriptor, False)
        signal.set_wakeup_fd(wakeup, warn_on_full_buffer=False)
        signal.signal(signal.SIGCHLD, lambda *_: None)

    def run(self) -> None:
        """Returns when the worker has ended and the pool knows that."""
        self._reap()
        while self._worker is not None or self._kept:
            ready = self._wait()

            if self._signals in ready:
                os.read(self._signals, _READ_BYTES)
                self._reap()
            for source in [source for source in self._sources if source in ready]:
                self._collect(source, _READ_BYTES)

            if self._session:
                try:
                    self._exchange(self._session, ready)
                except (OSError, EOFError):
                    self._detach()
            if self._listener.fileno() in ready:
                with suppress(OSError):
                    self._attach()

            self._pass_requests()

    def _wait(self) -> set[int]:
        poll = select.poll()
        poll.register(self._listener, select.POLLIN)
        poll.register(self._signals, select.POLLIN)

        if len(self._kept) < WINDOW_BYTES:
            self._full_since = None
        elif self._full_since is None:
            self._full_since = time.monotonic()
        is_stalled = self._is_stalled()
        for source, kind in self._sources.items():
            if self._full_since is None or (is_stalled and kind == Record.PRINTED):
                poll.register(source, select.POLLIN)

        if self._pending and self._requests is not None:
            poll.register(self._requests, select.POLLOUT)
        if session := self._session:
            poll.register(session.plug, select.POLLIN)
            poll.register(session.input, select.POLLIN)
            if session.offset < self._confirmed + len(self._kept):
                poll.register(session.output, select.POLLOUT)

        # No event marks the start of a stall.
        timeout_ms = None if self._full_since is None or is_stalled else STALL_SECONDS * 1000
        return {descriptor for descriptor, _ in poll.poll(timeout_ms)}

    def _is_stalled(self) -> bool:
        return self._full_since is not None and time.monotonic() - self._full_since >= STALL_SECONDS

    def _collect(self, source: int, most: int) -> None:
        try:
            data = os.read(source, most)
        except BlockingIOError:
            return

        if not data:
            os.close(source)
            del self._sources[source]
        elif self._sources[source] == Record.PRINTED and self._is_stalled():
            self._dropped += len(data)
        else:
            self._keep(self._sources[source], data)

    def _keep(self, kind: Record, payload: bytes | int) -> None:
        if self._dropped:
            notice = f"\nrialto: dropped {self._dropped} bytes of output while the program was away\n"
            self._kept += encode(Record.PRINTED, notice.encode())
            self._dropped = 0
        self._kept += encode(kind, payload)

    def _reap(self) -> None:
        if self._worker is None:
            return
        pid, status = os.waitpid(self._worker, os.WNOHANG)
        if not pid:
            return

        # The worker's children may still hold the pipes, so take what is there and do not wait for their end.
        self._worker = None
        self._full_since = None
        for source in list(self._sources):
            self._collect(source, _PIPE_BYTES_MAX)
        self._sources.clear()
        self._close_requests()

        code = os.waitstatus_to_exitcode(status)
        self._keep(Record.ENDED, code if code >= 0 else 128 - code)

    def _attach(self) -> None:
        plug, _ = self._listener.accept()
        plug.settimeout(_ATTACH_SECONDS)
        if not _is_own(plug):
            return plug.close()

        message, streams, _, _ = socket.recv_fds(plug, _NUMBER.size, 2)
        # A session that the pool has given up can arrive after its successor.
        if len(streams) != 2 or number(message) < self._confirmed:
            for stream in streams:
                os.close(stream)
            return plug.close()

        # The pool sends again whatever the worker has not read.
        self._detach()
        self._pending.clear()
        self._session = _Attachment(plug, streams, number(message))
        self._confirm(number(message))
        os.write(self._session.output, encode(Record.CONFIRMED, self._passed))

    def _detach(self) -> None:
        if self._session:
            self._session.close()
            self._session = None

    def _confirm(self, offset: int) -> None:
        del self._kept[: offset - self._confirmed]
        self._confirmed = offset

    def _exchange(self, session: _Attachment, ready: set[int]) -> None:
        if session.plug.fileno() in ready:
            raise EOFError

        if session.input in ready:
            if not (data := os.read(session.input, _READ_BYTES)):
                raise EOFError
            session.incoming += data
        while record := decode(session.incoming):
            kind, payload = record
            if kind == Record.CONFIRMED:
                self._confirm(number(payload))
            else:
                self._pending += payload
                self._has_all_requests |= not payload

        start = session.offset - self._confirmed
        if start < len(self._kept):
            with suppress(BlockingIOError):
                session.offset += os.write(session.output, self._kept[start : start + _READ_BYTES])

    def _pass_requests(self) -> None:
        if self._requests is None:
            return

        if self._pending:
            try:
                count = os.write(self._requests, self._pending)
            except BlockingIOError:
                return
            except BrokenPipeError:
                return self._close_requests()
            del self._pending[:count]
            self._passed += count

        if self._passed - self._reported >= CONFIRM_BYTES:
            self._keep(Record.CONFIRMED, self._passed)
            self._reported = self._passed
        if self._has_all_requests and not self._pending:
            self._close_requests()

    def _close_requests(self) -> None:
        if self._requests is not None:
            os.close(self._requests)
            self._requests = None


def _is_own(connection: socket.socket) -> bool:
    """Whether the other end is this user in this container. Tasks on the host's network share abstract sockets."""
    credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    pid, user, _ = _CREDENTIALS.unpack(credentials)
    return bool(pid != 0 and user == os.geteuid())


def _work(requests: int, replies: int, printed: int) -> NoReturn:
    """Reads the source of `_worker` and runs it. The calls get no standard input."""
    os.setsid()
    os.dup2(printed, 1)
    os.dup2(printed, 2)
    os.close(printed)

    # Without its holder, a call would run on beside its retry. Not every build of Python has ctypes.
    with suppress(ImportError, OSError):
        import ctypes

        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, ctypes.c_ulong(signal.SIGKILL))

    try:
        with open(requests, "rb") as reader, open(replies, "wb") as writer:
            scope: dict[str, Any] = {"__name__": "rialto_worker"}
            exec(compile(reader.read(int(reader.readline())), "rialto_worker.py", "exec"), scope)
            scope["main"](reader, writer)
    except BaseException:
        traceback.print_exc()
    os._exit(1)


def _hold(listener: socket.socket) -> NoReturn:
    """Leaves the exec session, whose end hangs up its processes, and starts the worker."""
    try:
        os.setsid()
        null = os.open(os.devnull, os.O_RDWR)
        for stream in range(3):
            os.dup2(null, stream)
        os.close(null)

        requests, replies, printed = os.pipe(), os.pipe(), os.pipe()
        workers_ends = (requests[0], replies[1], printed[1])
        own_ends = (requests[1], replies[0], printed[0])
        worker = os.fork()
        for descriptor in workers_ends if worker else own_ends:
            os.close(descriptor)
        if not worker:
            listener.close()
            _work(*workers_ends)

        _Holder(listener, worker, *own_ends).run()
    finally:
        os._exit(0)


def main(name: str, offset: int | None) -> None:
    """Hands this session to the holder `name`. Without an `offset` to resume at, it starts a holder that is missing."""
    # An abstract socket needs no writable directory.
    address = f"\0rialto-{name}"

    if offset is None:
        with socket.socket(socket.AF_UNIX) as listener:
            try:
                listener.bind(address)
            except OSError as error:
                # An earlier session has started the holder, and broke before the pool learned that.
                if error.errno != errno.EADDRINUSE:
                    raise
            else:
                listener.listen()
                if not os.fork():
                    _hold(listener)

    with socket.socket(socket.AF_UNIX) as plug:
        if plug.connect_ex(address) != 0 or not _is_own(plug):
            sys.exit(GONE)
        with suppress(ConnectionError):
            socket.send_fds(plug, [_NUMBER.pack(offset or 0)], [0, 1])
            plug.recv(1)
