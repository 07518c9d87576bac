"""The streams of one worker process. They continue in a new exec session when the previous one breaks."""

from __future__ import annotations

import concurrent.futures
import logging
import secrets
import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress

from .. import errors
from .._session import Frame, Session, exit_code
from .._transport import Backoff, Deadline, Interrupted, Transport
from . import _holder, _shipping
from ._holder import Record

_log = logging.getLogger(__name__)

# A peer has a minute for its restart before its tasks count as lost.
_RESUME_SECONDS_MIN = 90.0
_GREETING_SECONDS = 60.0
_GREETING_BYTES_MAX = 1 << 16
_CLOSE_SECONDS = 1.0
# A record of this size fits into one frame.
_CHUNK_BYTES = 60 << 10


class Crashed(Exception):
    """The worker's process has ended, or did not start."""


def ended(task: str, code: int) -> Crashed:
    hint = ", probably because it ran out of memory" if code == 128 + 9 else ""
    return Crashed(f"the process in {task} ended with exit code {code}{hint}")


class Channel:
    """The pool's side of the protocol of `_holder`. Only `interrupt` may be called from another thread.

    `show` takes what the process prints. The channel stops reconnecting once `is_wanted` returns false.
    """

    def __init__(
        self, transport: Transport, task: str, python: str, show: Callable[[bytes], None], is_wanted: Callable[[], bool]
    ) -> None:
        self._transport, self._task, self._python = transport, task, python
        self._show, self._is_wanted = show, is_wanted
        self._name = secrets.token_hex(16)
        self._lock = threading.Lock()
        self._session: Session | None = None
        self._interrupted: Future[Session | None] = Future()
        self._has_holder = False

        # The requests that wait for room in the window, those in it, and the offset of the window's start.
        self._unsent: deque[memoryview] = deque()
        self._unconfirmed = bytearray()
        self._confirmed = 0

        # The start of the next record, the bytes of records so far, and those that the holder knows to have arrived.
        self._incoming = bytearray()
        self._received = 0
        self._reported = 0

    def write(self, data: bytes) -> None:
        """Queues requests. They are sent while `receive` waits."""
        if data:
            self._unsent.append(memoryview(data))

    def end_input(self) -> None:
        """Lets an idle process exit."""
        if self._session:
            self._session.write(_holder.encode(Record.REQUESTS, b""))

    def receive(self, timeout: float | None = None) -> bytes | None:
        """Returns the next bytes of the replies, or `None` after the timeout. A reconnection may take longer.

        Raises `Crashed` when the process has ended, and `Unavailable` if it stays out of reach.
        """
        deadline = Deadline(timeout)
        while True:
            while record := _holder.decode(self._incoming):
                kind, payload = record
                if kind == Record.REPLIES:
                    return payload
                if kind == Record.PRINTED:
                    self._show(payload)
                elif kind == Record.CONFIRMED:
                    self._confirm(_holder.number(payload))
                elif kind == Record.ENDED:
                    self._release_holder()
                    raise ended(self._task, _holder.number(payload))

            if not (session := self._session):
                self._connect()
                continue

            try:
                self._feed(session)
                if (data := self._read(session, None if timeout is None else deadline.left())) is None:
                    return None
                self._accept(data)
            except (errors.RialtoError, Crashed) as error:
                # The end of a session says nothing about the worker. The next session shows whether it lives.
                _log.info("the session with %s has ended: %s", self._task, error)
                self.close()

    def interrupt(self) -> None:
        """Makes `receive` raise `Interrupted`."""
        with self._lock:
            if not self._interrupted.done():
                self._interrupted.set_result(None)
            if self._session:
                self._session.interrupt()

    def close(self) -> None:
        """Ends the session, but not the process."""
        with self._lock:
            if self._session:
                self._session.close()
                self._session = None

    def _feed(self, session: Session) -> None:
        while self._unsent and len(self._unconfirmed) < _holder.WINDOW_BYTES:
            data = self._unsent.popleft()
            if len(data) > _CHUNK_BYTES:
                self._unsent.appendleft(data[_CHUNK_BYTES:])
            self._unconfirmed += data[:_CHUNK_BYTES]
            session.write(_holder.encode(Record.REQUESTS, data[:_CHUNK_BYTES]))

        if self._received - self._reported >= _holder.CONFIRM_BYTES:
            self._report(session)

    def _report(self, session: Session) -> None:
        session.write(_holder.encode(Record.CONFIRMED, self._received))
        self._reported = self._received

    def _accept(self, data: bytes | bytearray) -> None:
        self._incoming += data
        self._received += len(data)

    def _confirm(self, offset: int) -> None:
        # The start of a session may have confirmed more than a record that was kept from before it.
        if offset > self._confirmed:
            del self._unconfirmed[: offset - self._confirmed]
            self._confirmed = offset

    def _read(self, session: Session, timeout: float | None) -> bytes | None:
        """Returns the standard output in the session's next frame, or `None` after the timeout."""
        if (frame := session.receive(timeout)) is None:
            return None

        kind, payload = frame
        if kind == Frame.ENDED:
            raise _SessionEnded(self._task, exit_code(payload))
        if kind == Frame.ERROR_OUTPUT:
            self._show(payload)
        return payload if kind == Frame.OUTPUT else b""

    def _release_holder(self) -> None:
        """Confirms the last record, after which the holder exits."""
        if not (session := self._session):
            return

        self._report(session)
        deadline = Deadline(_CLOSE_SECONDS)
        with suppress(errors.RialtoError, Crashed):
            while deadline.left():
                self._read(session, deadline.left())

    def _connect(self) -> None:
        # The task's events interrupt this loop if its machine is lost. The deadline covers one that stays a member.
        deadline = Deadline(max(self._transport.timeout, _RESUME_SECONDS_MIN if self._has_holder else 0))
        backoff = Backoff()
        while self._is_wanted() and not self._interrupted.done():
            try:
                return self._attach(self._open())
            except (errors.BrokenPool, errors.Denied, errors.Invalid):
                raise
            except (errors.RialtoError, Crashed) as error:
                self.close()
                if isinstance(error, errors.ApiError) and error.code == "not_supported":
                    raise errors.BrokenPool(f"cannot start a worker: {error}") from None
                if isinstance(error, _SessionEnded) and error.code == _holder.GONE:
                    raise Crashed(f"the process in {self._task} was killed") from None
                if isinstance(error, Crashed) and not self._has_holder:
                    raise
                if not deadline.left():
                    raise errors.Unavailable(str(error)) from None
            backoff.pause()
        raise Interrupted(f"lost the connection to {self._task}")

    def _open(self) -> Session:
        """Opens a session in another thread, so that the wait for a dead machine does not hold up its calls."""
        opening: Future[Session | None] = Future()

        def open_session() -> None:
            command = [self._python, "-u", "-c", _shipping.BOOTSTRAP]
            try:
                session = Session(self._transport, self._task, command, has_input=True)
            except BaseException as error:
                return opening.set_exception(error)
            with self._lock:
                if self._interrupted.done():
                    return session.close()
                self._session = session
                opening.set_result(session)

        threading.Thread(target=open_session, name=f"rialto-{self._task}-open", daemon=True).start()
        concurrent.futures.wait([opening, self._interrupted], return_when=concurrent.futures.FIRST_COMPLETED)
        if opening.done() and (session := opening.result()):
            return session
        raise Interrupted(f"lost the connection to {self._task}")

    def _attach(self, session: Session) -> None:
        """Hands the session to the holder, and sends again what the worker has not read."""
        session.write(_shipping.holder(self._name, self._received if self._has_holder else None))
        deadline = Deadline(_GREETING_SECONDS)

        def read() -> bytes:
            if (data := self._read(session, deadline.left())) is None:
                raise Crashed(f"{self._python} in {self._task} did not start within {_GREETING_SECONDS:.0f} s")
            return data

        # A wrapper script or a site hook may print something before the greeting.
        start = bytearray()
        while b"\n" not in (greeting := start.partition(_shipping.GREETING)[2]):
            if len(start) > _GREETING_BYTES_MAX:
                raise errors.BrokenPool(f"{self._python} in {self._task} is not a Python interpreter")
            start += read()

        version, _, rest = greeting.partition(b"\n")
        if version != _shipping.VERSION.encode():
            raise errors.BrokenPool(
                f"the workers run {version.decode(errors='replace')}, but this program runs {_shipping.VERSION}; use "
                "an image with the same version, or name its interpreter with `python=`"
            )

        while not (first := _holder.decode(rest)):
            rest += read()
        self._has_holder = True
        self._reported = self._received
        self._accept(rest)

        self._confirm(_holder.number(first[1]))
        if self._unconfirmed:
            self._unsent.appendleft(memoryview(self._unconfirmed))
            self._unconfirmed = bytearray()


class _SessionEnded(Crashed):
    """The process of a session has ended. That is a crash only while the worker has yet to start."""

    def __init__(self, task: str, code: int) -> None:
        super().__init__(*ended(task, code).args)
        self.code = code
