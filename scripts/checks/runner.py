"""Runs one part of `make verify` or `make soak` within its time limit, and prints tables of results."""

import fcntl
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NoReturn

ROOT = Path(__file__).resolve().parents[2]
TARGET = (ROOT / (os.environ.get("CARGO_TARGET_DIR") or "target")).resolve()
PART_SECONDS_MAX = 40 * 60
# A part does not inherit these variables, which would narrow its tests or hide its failures.
WITHHELD = {
    "FUZZ",
    "GUEST_PACKAGE",
    "GUEST_POWER_LOSSES",
    "INSTA_UPDATE",
    "KEEP",
    "MAKEFLAGS",
    "MFLAGS",
    "PYTEST_ADDOPTS",
    "SEED",
    "SEEDS",
}
# Of the project's own variables, it inherits only those that locate files or help with debugging.
INHERITED = {
    "RIALTO_COMPOSE_CORPUS",
    "RIALTO_COMPOSE_PROJECTS",
    "RIALTO_DOCKER_COMPOSE",
    "RIALTO_LAB_KEEP",
    "RIALTO_LOG",
}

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


def is_inherited(variable: str) -> bool:
    return variable in INHERITED if variable.startswith("RIALTO_") else variable not in WITHHELD


def run(part: Part, log: Path, seconds_max: float = PART_SECONDS_MAX) -> Result:
    """Runs a part, and writes its output and its skipped tests to `log`."""
    log.parent.mkdir(parents=True, exist_ok=True)
    skips = log.with_suffix(".skipped")
    skips.write_text("")
    inherited = {name: value for name, value in os.environ.items() if is_inherited(name)}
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
        guard = subprocess.Popen(
            [sys.executable, "-B", Path(__file__).with_name("guard.py"), str(process.pid)],
            stdin=subprocess.PIPE,
            start_new_session=True,
        )
        try:
            verdict = PASSED if process.wait(seconds_max) == 0 else FAILED
        except subprocess.TimeoutExpired:
            verdict = TIMED_OUT
        finally:
            # What is left of this part must not disturb the next one.
            guard.communicate()
            process.poll()
        if verdict == TIMED_OUT:
            print(f"timed out after {duration(seconds_max)}", file=output)
        skipped = skips.read_text(errors="replace").splitlines()
        output.writelines(f"skipped: {line}\n" for line in skipped)
    skips.unlink()
    if verdict == PASSED and skipped:
        verdict = INCOMPLETE
    return Result(verdict, time.monotonic() - began)


def lock(directory: Path = TARGET) -> None:
    """Reserves the target directory until this process ends. A second run would disturb the timed tests."""
    directory.mkdir(parents=True, exist_ok=True)
    try:
        fcntl.flock(os.open(directory, os.O_RDONLY), fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        raise SystemExit(f"another run is using {directory}; wait for it to end") from None


def exit_with(main: Callable[[], int]) -> NoReturn:
    """Runs a program, and exits without a traceback if it is interrupted or its reader has gone."""
    try:
        code = main()
        sys.stdout.flush()
    except KeyboardInterrupt:
        sys.exit("interrupted")
    except BrokenPipeError:
        # A normal exit would flush the output again.
        os._exit(1)
    sys.exit(code)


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
