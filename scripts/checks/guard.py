"""Ends every process of a session once standard input closes. Usage: guard.py SESSION

The runner holds the other end of that pipe, so a part ends even if the runner is killed.
"""

import contextlib
import os
import signal
import sys
import time
from pathlib import Path

# A lab or a guest gets this long to remove its resources.
GRACE_SECONDS = 30


def members(session: int) -> list[int]:
    """The live processes of a session. Tests and peers have their own process groups in it."""
    found = []
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):
            state, _parent, _group, its_session = stat.read_bytes().rpartition(b")")[2].split()[:4]
            if int(its_session) == session and state != b"Z":
                found.append(int(stat.parent.name))
    return found


def end(session: int) -> None:
    for number in (signal.SIGTERM, signal.SIGKILL):
        for process in members(session):
            with contextlib.suppress(ProcessLookupError):
                os.kill(process, number)
        deadline = time.monotonic() + GRACE_SECONDS
        while members(session) and time.monotonic() < deadline:
            time.sleep(0.1)


if __name__ == "__main__":
    sys.stdin.read()
    end(int(sys.argv[1]))
