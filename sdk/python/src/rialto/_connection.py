"""Peer addresses, and HTTP connections to one peer."""

from __future__ import annotations

import http.client
import select
import socket
import ssl
from dataclasses import dataclass, field
from urllib.parse import urlsplit

from .errors import ConfigError

# A peer that takes longer to accept a connection is considered unreachable.
CONNECT_SECONDS = 3.0
# These options end a connection within 10 s after its machine has vanished. Systems differ in which they have.
_LIVENESS = {"TCP_KEEPIDLE": 4, "TCP_KEEPALIVE": 4, "TCP_KEEPINTVL": 2, "TCP_KEEPCNT": 3, "TCP_USER_TIMEOUT": 10_000}

# What a connection raises when it fails.
BROKEN = (OSError, http.client.HTTPException)


@dataclass(frozen=True)
class Trust:
    """The certificates to trust, and the name to verify instead of each address's host."""

    root: str | None
    server_name: str | None = None
    context: ssl.SSLContext = field(init=False, compare=False)

    def __post_init__(self) -> None:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        try:
            if self.root is None:
                context.load_default_certs()
            else:
                context.load_verify_locations(cadata=self.root)
        except (ssl.SSLError, TypeError, ValueError) as error:
            raise ConfigError(f"the trust root is not a certificate in PEM format: {error}") from None
        object.__setattr__(self, "context", context)


@dataclass(frozen=True)
class Address:
    """A Unix socket at the path `host` if `port` is 0, and otherwise a TCP or TLS listener."""

    host: str
    port: int = 0
    trust: Trust | None = None

    @classmethod
    def parse(cls, text: str, trust: Trust | None = None) -> Address:
        """Parses a path, `unix:PATH` or `http://HOST:PORT`. With `trust`, it accepts only `https://HOST[:PORT]`."""
        if trust is None and text.startswith(("/", ".", "unix:")):
            return cls(text.removeprefix("unix:").removeprefix("//"))
        if text.startswith("ssh://"):
            raise ConfigError(f"only the CLI can connect to {text!r}; use a context from a connect string")
        scheme = "https" if trust else "http"
        try:
            url = urlsplit(text)
            port = 443 if trust and url.port is None else url.port
            has_more = url.path.strip("/") or url.query or url.username or " " in text
            if url.scheme == scheme and url.hostname and port and not has_more:
                return cls(url.hostname, port, trust)
        except ValueError:
            pass
        raise ConfigError(f"{text!r} is not a peer address; expected {scheme}://HOST:PORT")

    def __str__(self) -> str:
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{'https' if self.trust else 'http'}://{host}:{self.port}" if self.port else self.host


class StreamResponse(http.client.HTTPResponse):
    """A response that leaves its socket to the connection, even if a peer that shuts down sends `Connection: close`."""

    def begin(self) -> None:
        super().begin()
        self.will_close = False


class Connection(http.client.HTTPConnection):
    """An open HTTP connection to a peer."""

    sock: socket.socket

    def __init__(self, address: Address, timeout: float = CONNECT_SECONDS) -> None:
        super().__init__(address.host if address.port else "localhost", address.port or 80)
        self.address = address
        self.auto_open = 0
        self.sock = _connect_tcp(address, timeout) if address.port else _connect_unix(address.host, timeout)

    def is_reusable(self) -> bool:
        """Whether this idle connection is still open. It becomes readable only when the peer closes it."""
        return self.sock is not None and not wait_for(self.sock, 0)


def wait_for(sock: socket.socket, timeout: float | None, *, writable: bool = False) -> bool:
    """Waits until the socket is readable or, with `writable`, readable or writable."""
    if not hasattr(select, "poll"):
        return any(select.select([sock], [sock] if writable else [], [], timeout))
    # `select` rejects descriptors above 1023.
    poll = select.poll()
    poll.register(sock, select.POLLIN | (select.POLLOUT if writable else 0))
    return bool(poll.poll(None if timeout is None else timeout * 1000))


def allow_stalls(sock: socket.socket) -> None:
    """Keeps a connection open although the other end reads nothing for a long time."""
    if sock.family in (socket.AF_INET, socket.AF_INET6) and hasattr(socket, "TCP_USER_TIMEOUT"):
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 0)


def interrupt(sock: socket.socket) -> None:
    """Ends a connection and wakes the thread that waits on it. Any thread may call it."""
    try:
        # `SSLSocket.shutdown` would discard the TLS state that the other thread is using.
        socket.socket.shutdown(sock, socket.SHUT_RDWR)
    except OSError:
        return


def _connect_unix(path: str, timeout: float) -> socket.socket:
    sock = socket.socket(socket.AF_UNIX)
    try:
        sock.settimeout(timeout)
        sock.connect(path)
    except OSError:
        sock.close()
        raise
    return sock


def _connect_tcp(address: Address, timeout: float) -> socket.socket:
    sock = socket.create_connection((address.host, address.port), timeout)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in _LIVENESS.items():
        if hasattr(socket, name):
            sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
    if address.trust is None:
        return sock
    return address.trust.context.wrap_socket(sock, server_hostname=address.trust.server_name or address.host)
