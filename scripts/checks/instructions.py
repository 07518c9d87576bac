"""Counts the instructions of Rialto's hot paths with callgrind, and fails if one has grown.

Usage: unshare --net python3 -B scripts/checks/instructions.py DIR

DIR holds the programs of `make build`. Each count is the difference between a long and a short run, which removes the
cost of starting the process. The profiles stay in DIR. The peer needs a free core, because its counts grow on an
overloaded host.
"""

import http.client
import http.server
import json
import platform
import re
import shutil
import socket
import ssl
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

# As root, the proxy would change its root directory, and callgrind could not write its result.
NOBODY = 65534
TIMEOUT_S = 600
# The growth that fails the check.
TOLERANCE = 1.1
JOB = """services:
  job:
    image: host
    command: ['true']
    restart: 'no'
    deploy: {replicas: COUNT, resources: {reservations: {cpus: '0.01', memory: 1m}}}
"""


def run(*command: str | Path) -> None:
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
    if done.returncode != 0:
        raise SystemExit(f"{' '.join(map(str, command))} failed: {done.stderr}")


@contextmanager
def counted(folder: Path, command: list[str], stdin: int = subprocess.DEVNULL) -> Iterator[subprocess.Popen[bytes]]:
    """Runs a program in `folder` under callgrind. The caller makes it exit."""
    callgrind = ["valgrind", "--tool=callgrind", "--vgdb=no", "--callgrind-out-file=counts"]
    with (folder / "log").open("wb") as log:
        process = subprocess.Popen([*callgrind, *command], cwd=folder, stdin=stdin, stdout=log, stderr=log, user=NOBODY)
    try:
        yield process
        process.wait(TIMEOUT_S)
    finally:
        process.kill()
        if process.wait() != 0:
            print((folder / "log").read_text(errors="replace")[-4000:], file=sys.stderr)


@contextmanager
def peer(folder: Path) -> Iterator[list[str | Path]]:
    """Runs a cluster of one peer that starts no containers, and yields the start of a command for it."""
    (folder / "empty.toml").touch()
    flags = "--config empty.toml --data data --socket api --listen 127.0.0.1:7400 --executor null --cpus 1000"
    with counted(folder, ["./rialtod", *flags.split(), "--memory", "1024g"]) as process:
        deadline = time.monotonic() + TIMEOUT_S
        while not (folder / "api").exists():
            if process.poll() is not None or time.monotonic() > deadline:
                raise SystemExit("the peer did not start")
            time.sleep(0.05)
        yield [folder / "rialto", "--socket", folder / "api"]
        process.terminate()


def place(folder: Path, count: int) -> None:
    (folder / "job.yaml").write_text(JOB.replace("COUNT", str(count)))
    with peer(folder) as rialto:
        run(*rialto, "deploy", "--yes", "--detach", "--app", "job", "-f", folder / "job.yaml")
        run(*rialto, "wait", "job")


def run_singly(folder: Path, count: int) -> None:
    with peer(folder) as rialto:
        for _ in range(count):
            run(*rialto, "run", "host", "true")


class Backend(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\nContent-Length: 1024\r\n\r\n" + b"x" * 1024)


def command_proxy(control: socket.socket, message: object, listeners: list[socket.socket]) -> None:
    """Sends a message in the format of node/proxy/src/control.rs."""
    bindings = [{"is_https": True, "address": f"127.0.0.1:{one.getsockname()[1]}"} for one in listeners]
    text = json.dumps([message, bindings]).encode()
    socket.send_fds(control, [len(text).to_bytes(4, "big") + text], [one.fileno() for one in listeners])


def proxy(folder: Path, count: int) -> None:
    """Takes the daemon's place, and sends HTTPS requests over one connection."""
    key = folder / "key.pem"
    chain = folder / "chain.pem"
    options = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -subj /CN=localhost -addext subjectAltName=DNS:localhost"
    run("openssl", "req", "-x509", "-nodes", *options.split(), "-keyout", key, "-out", chain)
    backend = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Backend)
    threading.Thread(target=backend.serve_forever, daemon=True).start()
    with (
        socket.create_server(str(folder / "control"), family=socket.AF_UNIX) as door,
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.socket(socket.AF_UNIX) as control,
        counted(folder, ["./rialtod", "proxy", ".", "counted"], door.fileno()),
    ):
        listener.setblocking(False)
        control.connect(door.getsockname())
        route = {"host": "localhost", "backends": [{"address": f"127.0.0.1:{backend.server_port}"}]}
        hosts = {"localhost": {"chain": chain.read_text(), "key": key.read_text()}}
        command_proxy(control, {"table": {"routes": [route]}}, [])
        command_proxy(control, {"certificates": {"hosts": hosts}}, [])
        command_proxy(control, {"listen": {}}, [listener])
        trust = ssl.create_default_context(cafile=chain)
        client = http.client.HTTPSConnection("localhost", listener.getsockname()[1], timeout=TIMEOUT_S, context=trust)
        for _ in range(count):
            client.request("GET", "/")
            response = client.getresponse()
            if (response.status, len(response.read())) != (200, 1024):
                raise SystemExit(f"the proxy answered with status {response.status}")
        client.close()
        command_proxy(control, {"retire": {"within_ms": 0}}, [])
    backend.shutdown()


@dataclass
class Load:
    name: str
    work: Callable[[Path, int], None]
    count: int
    # The count on x86-64. Lower it after an improvement. A commit that raises it gives the reason.
    expected: int


LOADS = [
    Load("a placement in a job", place, 1000, 685_000),
    Load("a single run", run_singly, 100, 2_520_000),
    Load("a proxied request", proxy, 2000, 54_300),
]


def total(programs: Path, load: Load, count: int) -> int:
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        shutil.chown(folder, NOBODY)
        for program in ("rialtod", "rialto"):
            shutil.copy(programs / program, folder)
        load.work(folder, count)
        shutil.copy(folder / "counts", programs / f"callgrind.{load.work.__name__}.{count}")
        found = re.search(rb"^summary: (\d+)", (folder / "counts").read_bytes(), re.MULTILINE)
        if not found:
            raise SystemExit(f"callgrind wrote no count for {load.name}")
        return int(found[1])


def main() -> None:
    if len(sys.argv) != 2:
        raise SystemExit(__doc__)
    programs = Path(sys.argv[1])
    run("ip", "link", "set", "lo", "up")
    grown = []
    for load in LOADS:
        few = load.count // 10
        each = (total(programs, load, few + load.count) - total(programs, load, few)) // load.count
        print(f"{load.name}: {each:,} instructions, {each / load.expected:.2f} times the expected count", flush=True)
        if each > load.expected * TOLERANCE:
            grown.append(load.name)
    if platform.machine() != "x86_64":
        print("The expected counts apply only to x86-64, so none is checked.")
    elif grown:
        raise SystemExit(f"too many instructions for {' and '.join(grown)}")


if __name__ == "__main__":
    main()
