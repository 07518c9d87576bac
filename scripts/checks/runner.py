"""Runs one part of `make verify` or `make soak` within its time limit, and prints tables of results."""

import contextlib
import fcntl
import os
import signal
import subprocess
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
TARGET = (ROOT / (os.environ.get("CARGO_TARGET_DIR") or "target")).resolve()
PART_SECONDS_MAX = 40 * 60
# A lab or a guest gets this long to remove its resources.
GRACE_SECONDS = 30
# A part does not inherit these variables, which would narrow its tests or hide its failures.
WITHHELD = {"SEED", "SEEDS", "MAKEFLAGS", "MFLAGS", "PYTEST_ADDOPTS", "RIALTO_UI_TESTS"}

PASSED = "passed"
FAILED = "FAILED"
TIMED_OUT = "TIMED OUT"
# Nothing failed, but a test could not run on this machine.
INCOMPLETE = "INCOMPLETE"


@dataclass(frozen=True)
class Part:
    name: str
    # Bash runs it in the repository's root, with the target directory in $target.
    command: str
    # The parts whose files it uses.
    needs: tuple[str, ...] = ("build",)
    # The ignored tests that the command runs, as a filterset of nextest.
    ignored: str | None = None


@dataclass(frozen=True)
class Result:
    verdict: str
    seconds: float


def run(part: Part, log: Path, seconds_max: float = PART_SECONDS_MAX) -> Result:
    """Runs a part, and writes its output and its skipped tests to `log`."""
    log.parent.mkdir(parents=True, exist_ok=True)
    skips = log.with_suffix(".skipped")
    skips.write_text("")
    inherited = {name: value for name, value in os.environ.items() if name not in WITHHELD}
    began = time.monotonic()
    with log.open("w") as output:
        print(f"$ {part.command}", file=output, flush=True)
        process = subprocess.Popen(
            ["bash", "-euo", "pipefail", "-c", part.command],
            cwd=ROOT,
            env={**inherited, "target": str(TARGET), "RIALTO_SKIP_LOG": str(skips)},
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
        guard = start_guard(process)
        try:
            verdict = PASSED if process.wait(seconds_max) == 0 else FAILED
        except subprocess.TimeoutExpired:
            verdict = TIMED_OUT
        finally:
            end_group(process)
            guard.kill()
            guard.communicate()
        skipped = skips.read_text().splitlines()
        output.writelines(f"skipped: {line}\n" for line in skipped)
    skips.unlink()
    if verdict == PASSED and skipped:
        verdict = INCOMPLETE
    return Result(verdict, time.monotonic() - began)


def start_guard(leader: subprocess.Popen[bytes]) -> subprocess.Popen[bytes]:
    """Starts a process that ends a part if this one is killed. The kernel then closes the pipe that it reads."""
    script = f"read -r; kill -TERM -- -{leader.pid}"
    return subprocess.Popen(["bash", "-c", script], stdin=subprocess.PIPE, start_new_session=True)


def end_group(leader: subprocess.Popen[bytes]) -> None:
    """Ends whatever is left of a process group, so that it cannot disturb the next part."""
    deadline = time.monotonic() + GRACE_SECONDS
    with contextlib.suppress(ProcessLookupError):
        os.killpg(leader.pid, signal.SIGTERM)
        while time.monotonic() < deadline:
            time.sleep(0.1)
            leader.poll()
            os.killpg(leader.pid, 0)
        os.killpg(leader.pid, signal.SIGKILL)
    leader.wait()


def lock(directory: Path) -> None:
    """Reserves a directory of results until this process ends."""
    directory.mkdir(parents=True, exist_ok=True)
    try:
        fcntl.flock(os.open(directory, os.O_RDONLY), fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        raise SystemExit(f"another run is using {directory}; wait for it to end") from None


def interrupt_on_termination() -> None:
    """Treats SIGTERM and SIGHUP like Ctrl-C. A part has its own session, so these signals do not reach it."""
    for number in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) != signal.SIG_IGN:
            signal.signal(number, signal.default_int_handler)


def duration(seconds: float) -> str:
    minutes, rest = divmod(round(seconds), 60)
    return f"{minutes}m{rest:02}s"


def print_table(rows: Sequence[Sequence[str]]) -> None:
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    print()
    for row in rows:
        print("  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip())
