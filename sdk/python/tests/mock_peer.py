"""A mock of a peer, with the routes that the executor uses. A task is the set of local processes with its name."""

import http.server
import json
import os
import secrets
import signal
import socket
import socketserver
import struct
import subprocess
import sys
import tempfile
import threading
from contextlib import suppress
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

import rialto
from rialto._session import Frame

HEADER = struct.Struct("<BI")


class MockPeer(socketserver.ThreadingUnixStreamServer):
    """It serves one framework."""

    daemon_threads = True

    def __init__(self):
        # The path of a socket must be short.
        self.directory = tempfile.TemporaryDirectory(prefix="peer-")
        super().__init__(f"{self.directory.name}/sock", Handler)
        self.changed = threading.Condition()
        self.events, self.workers, self.connections = [], {}, set()
        self.template = None
        self.is_closed = False
        self.is_up = True
        self.sessions = 0
        # Further headers of streams and sessions.
        self.stream_headers = b""
        # A new session waits for this event, as one with a dead machine does.
        self.is_reachable = threading.Event()
        self.is_reachable.set()
        # Returns the bytes that a new session carries before it breaks.
        self.session_budget = lambda: float("inf")

    def __enter__(self):
        threading.Thread(target=self.serve_forever, args=[0.01], daemon=True).start()
        return self

    def __exit__(self, *_):
        self.close_framework()
        self.is_reachable.set()
        self.shutdown()
        self.server_close()
        self.directory.cleanup()

    def executor(self, timeout=60, **options):
        cluster = rialto.connect(self.server_address, timeout=timeout)
        return cluster.executor(**{"python": sys.executable, "max_workers": 1, "retries": 0, **options})

    def stop(self):
        """Ends all connections and refuses new ones. The tasks keep running."""
        self.is_up = False
        for connection in list(self.connections):
            cut(connection)

    def start(self):
        self.is_up = True

    def verify_request(self, *_):
        return self.is_up

    def handle_error(self, *arguments):
        if not isinstance(sys.exc_info()[1], OSError):
            super().handle_error(*arguments)

    def emit(self, id, task, state, **fields):
        with self.changed:
            event = {"cursor": str(len(self.events) + 1), "id": id, "task": task, "state": state, "at": 0}
            self.events.append({**event, "finished": "cause" in fields, **fields})
            self.changed.notify_all()

    def scale(self, body):
        with self.changed:
            self.template = body.get("template", self.template)
            for id in set(body["remove"]) & self.workers.keys():
                self.end(id, "killed")
            while len(self.workers) < body["want"]:
                id = f"worker-{len(self.events)}"
                self.workers[id] = f"mock{secrets.token_hex(8)}.{id}"
                self.emit(id, self.workers[id], "running")

    def end(self, id, cause):
        with self.changed:
            task = self.workers.pop(id)
            while pids := processes(task):
                for pid in pids:
                    with suppress(ProcessLookupError):
                        os.kill(pid, signal.SIGKILL)
            self.emit(id, task, "exited", cause=cause)

    def close_framework(self):
        with self.changed:
            for id in list(self.workers):
                self.end(id, "killed")
            self.is_closed = True
            self.changed.notify_all()


class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def handle(self):
        self.server.connections.add(self.connection)
        try:
            super().handle()
        finally:
            self.server.connections.discard(self.connection)

    def answer(self):
        url = urlsplit(self.path)
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"] or 0)) or "{}")
        if url.path.endswith("/exec"):
            return self.run_session(url.path.split("/")[3])
        if url.path.endswith("/events"):
            return self.stream_events(int(parse_qs(url.query).get("after", ["0"])[0]))

        if "/groups/" in url.path:
            self.server.scale(body)
        elif self.command == "DELETE":
            self.server.close_framework()

        data = json.dumps({"protocol": 6, "epoch": 1}).encode()
        self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(data), data))

    do_GET = do_PUT = do_POST = do_DELETE = answer

    def stream_events(self, sent):
        self.wfile.write(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n%s\r\n" % self.server.stream_headers)
        while not self.server.is_closed:
            with self.server.changed:
                if sent == len(self.server.events):
                    self.server.changed.wait(1)
                events, sent = self.server.events[sent:], len(self.server.events)
            lines = "".join(f"{json.dumps(event)}\n" for event in events).encode() or b"\n"
            self.wfile.write(b"%x\r\n%s\r\n" % (len(lines), lines))
        self.wfile.write(b"0\r\n\r\n")

    def run_session(self, task):
        self.close_connection = True
        self.server.sessions += 1
        self.server.is_reachable.wait()
        self.budget, self.sending = self.server.session_budget(), threading.Lock()
        self.wfile.write(b"HTTP/1.1 101 Switching Protocols\r\n%s\r\n" % self.server.stream_headers)
        if not (opening := self.read_frame()):
            return

        home = self.server.directory.name
        variables = {"PATH": os.defpath, "RIALTO_TASK": task, "TMPDIR": home, "PIP_CONFIG_FILE": os.devnull}
        pipes = dict.fromkeys(["stdin", "stdout", "stderr"], subprocess.PIPE)
        with self.server.changed:
            if task not in self.server.workers.values():
                return
            command = json.loads(opening[1])["exec"]["command"]
            process = subprocess.Popen(command, env=variables, cwd=home, start_new_session=True, bufsize=0, **pipes)

        threading.Thread(target=self.relay_output, args=[process], daemon=True).start()
        with suppress(OSError), process.stdin:
            while frame := self.read_frame():
                process.stdin.write(frame[1])
        with suppress(ProcessLookupError):
            if process.returncode is None:
                os.killpg(process.pid, signal.SIGHUP)

    def read_frame(self):
        if len(header := self.rfile.read(HEADER.size)) < HEADER.size:
            return None
        kind, length = HEADER.unpack(header)
        payload = self.rfile.read(length)

        self.budget -= length
        if self.budget < 0:
            return cut(self.connection)
        return (kind, payload) if len(payload) == length else None

    def relay_output(self, process):
        def relay(stream, kind):
            with suppress(OSError), stream:
                while data := stream.read(60_000):
                    self.send_frame(kind, data)

        errors = threading.Thread(target=relay, args=[process.stderr, Frame.ERROR_OUTPUT], daemon=True)
        errors.start()
        relay(process.stdout, Frame.OUTPUT)
        errors.join()

        code = process.wait()
        with suppress(OSError):
            self.send_frame(Frame.ENDED, struct.pack("<i", code if code >= 0 else 128 - code))

    def send_frame(self, kind, payload):
        with self.sending:
            self.budget -= len(payload)
            if self.budget < 0:
                cut(self.connection)
            self.connection.sendall(HEADER.pack(kind, len(payload)) + payload)

    def log_message(self, *_):
        pass


def cut(connection):
    with suppress(OSError):
        connection.shutdown(socket.SHUT_RDWR)


def processes(task):
    """Returns the processes that the sessions of a task have started."""
    found = []
    for directory in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if f"RIALTO_TASK={task}\0".encode() in (directory / "environ").read_bytes():
                found.append(int(directory.name))
    return found
