"""The web server of the route tests. It listens on $PORT, or on 8000, and keeps connections alive.

A response has one line `name: value` for `task`, `machine`, `version` ($VERSION), `method`, `path` and `received` (the
size of the request's body), and then the request's headers with their names in lower case.

    ?delay=MS     waits before it responds
    ?status=CODE  responds with that status; the default is $STATUS, or 200
    /health       always responds with 200
    /events       sends a server-sent event every 100 ms until the client leaves
    an upgrade    accepts a WebSocket and echoes its short frames

It exits on SIGTERM without finishing its requests, so that a test notices a task that is stopped too early.
"""

# Tests time the start of this program. The modules socket, signal, threading and os would triple that time.
import _signal
import _socket
import _thread
import posix
import time

VARIABLES = {name.decode(): value.decode() for name, value in posix.environ.items()}


class Client:
    def __init__(self, descriptor):
        self.socket, self.buffer = _socket.socket(fileno=descriptor), b""
        self.socket.setsockopt(_socket.IPPROTO_TCP, _socket.TCP_NODELAY, 1)

    def fill(self):
        received = self.socket.recv(65536)
        if not received:
            raise ConnectionError
        self.buffer += received

    def read(self, size):
        while len(self.buffer) < size:
            self.fill()
        data, self.buffer = self.buffer[:size], self.buffer[size:]
        return data

    def line(self):
        while b"\r\n" not in self.buffer:
            self.fill()
        return self.read(self.buffer.index(b"\r\n") + 2)[:-2].decode("latin-1")

    def send(self, text):
        self.socket.sendall(text.encode("latin-1"))


def read_body(client, headers):
    if headers.get("expect") == "100-continue":
        client.send("HTTP/1.1 100 Continue\r\n\r\n")
    if headers.get("transfer-encoding") != "chunked":
        return len(client.read(int(headers.get("content-length", 0))))
    total = 0
    while size := int(client.line(), 16):
        total += len(client.read(size + 2)) - 2
    client.line()
    return total


def echo_frames(client, key):
    import base64
    import hashlib

    accept = base64.b64encode(hashlib.sha1(f"{key}258EAFA5-E914-47DA-95CA-C5AB0DC85B11".encode()).digest()).decode()
    client.send("HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: websocket\r\n")
    client.send(f"sec-websocket-accept: {accept}\r\n\r\n")
    while True:
        kind, size, *mask = client.read(6)
        data = bytes(byte ^ mask[at % 4] for at, byte in enumerate(client.read(size & 127)))
        client.socket.sendall(bytes([kind, len(data)]) + data)


def send_events(client):
    client.send("HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\ntransfer-encoding: chunked\r\n\r\n")
    count = 0
    while True:
        count += 1
        event = f"data: {count}\n\n"
        client.send(f"{len(event):x}\r\n{event}\r\n")
        time.sleep(0.1)


def respond(client):
    method, target, _ = client.line().split(" ")
    fields = [(name.lower(), value.strip()) for name, _, value in (one.partition(":") for one in iter(client.line, ""))]
    headers = dict(fields)
    received = read_body(client, headers)
    path, _, query = target.partition("?")
    options = dict(option.partition("=")[::2] for option in query.split("&"))
    if headers.get("upgrade", "").lower() == "websocket":
        echo_frames(client, headers["sec-websocket-key"])
    if path == "/events":
        send_events(client)
    if "delay" in options:
        time.sleep(int(options["delay"]) / 1000)
    status = 200 if path == "/health" else options.get("status", VARIABLES.get("STATUS", 200))
    facts = [("task", VARIABLES.get("RIALTO_TASK", "")), ("machine", VARIABLES.get("RIALTO_MACHINE", ""))]
    facts += [("version", VARIABLES.get("VERSION", "")), ("method", method), ("path", target), ("received", received)]
    body = "".join(f"{name}: {value}\n" for name, value in facts + fields)
    head = f"HTTP/1.1 {status} Status\r\ncontent-type: text/plain\r\ncontent-length: {len(body)}\r\n\r\n"
    client.send(head if method == "HEAD" else head + body)


def serve(client):
    try:
        while True:
            respond(client)
    except OSError:
        pass
    finally:
        client.socket.close()


_signal.signal(_signal.SIGTERM, lambda *_: posix._exit(0))
server = _socket.socket()
server.setsockopt(_socket.SOL_SOCKET, _socket.SO_REUSEADDR, 1)
server.bind(("", int(VARIABLES.get("PORT", 8000))))
server.listen(1024)
# Only the main thread runs the signal's handler, and another thread may receive the signal.
server.settimeout(0.2)
while True:
    try:
        descriptor = server._accept()[0]
    except TimeoutError:
        continue
    _thread.start_new_thread(serve, (Client(descriptor),))
