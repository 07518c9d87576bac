"""Reads the output of tasks, and continues at another peer without gaps or repeats."""

from __future__ import annotations

import base64
import math
import time
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Literal

from ._transport import Deadline, Interrupted, Request, Transport, path

# The pause before a stream is reopened. It limits the rate of attempts if every stream ends at once.
_PAUSE_SECONDS = 0.2
# A peer that sends no stored output for this long is lost.
_SILENCE_SECONDS = 30.0


@dataclass(frozen=True)
class Output:
    """A piece of a task's output. It may end in the middle of a line. `at` is in ms since 1970."""

    task: str
    stream: Literal["stdout", "stderr"]
    at: int
    data: bytes


def read_output(transport: Transport, name: str, *, follow: bool) -> Iterator[Output]:
    """Yields the output of an app, a service or a task."""
    # For each task and stream: the latest timestamp, and the number of bytes with that timestamp.
    received: dict[tuple[str, str], tuple[int, int]] = {}
    # The end of the attempts to read stored output, once one has failed without progress.
    deadline: Deadline | None = None
    while True:
        repeated = dict(received)
        try:
            with transport.stream(Request("GET", path("logs", name), {"follow": follow})) as stream:
                for line in stream.lines(math.inf if follow else _SILENCE_SECONDS):
                    if not (output := line.get("output")):
                        continue
                    key, at, data = (output["task"], output["stream"]), output["at"], base64.b64decode(output["data"])
                    if data and key in repeated:
                        last, count = repeated.pop(key)
                        if at <= last:
                            known = min(count, len(data)) if at == last else 0
                            if count > known:
                                repeated[key] = last, count - known
                            data = data[known:] if at == last else b""
                    if data:
                        last, count = received.get(key, (at, 0))
                        received[key] = at, len(data) + (count if at == last else 0)
                        deadline = None
                        yield Output(output["task"], output["stream"], at, data)
            return
        except Interrupted:
            deadline = deadline or Deadline(None if follow else transport.timeout)
            if deadline.left() == 0:
                raise
            time.sleep(_PAUSE_SECONDS)


def read_text(transport: Transport, name: str) -> str:
    """Returns the output so far as text."""
    return b"".join(output.data for output in read_output(transport, name, follow=False)).decode(errors="replace")
