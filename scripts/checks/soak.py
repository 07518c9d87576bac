"""Runs random seeds, faults and fuzzing in turn for a given time, and prints one table."""

import argparse
import itertools
import random
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import parts
import runner
from runner import PASSED, Part

# No part takes more seeds than this in one turn.
SEEDS_PER_TURN = 10_000
# The soak ends when this many turns in a row have not passed.
FAILURES_MAX = 10
INTERRUPTED = "INTERRUPTED"


def turns(names: list[str], seed: int) -> Iterator[tuple[Part, int]]:
    """Yields each turn's part and first seed. The seed also picks the first part, so that short runs differ."""
    for turn in itertools.count():
        first = seed + turn * SEEDS_PER_TURN
        chosen = parts.select(parts.soak(first), names)
        yield chosen[(seed + turn) % len(chosen)], first


def soak(queue: Iterator[tuple[Part, int]], seconds: float, directory: Path) -> bool:
    """Starts turns until the time is over. Returns whether all have passed."""
    deadline = time.monotonic() + seconds
    rows: list[list[str]] = []
    failures = 0
    try:
        for part, seed in queue:
            rows.append([part.name, str(seed), INTERRUPTED, ""])
            print(f"{part.name}, seed {seed} ... ", end="", flush=True)
            result = runner.run(part, directory / f"{part.name}-{seed}.log")
            rows[-1][2:] = result.verdict, runner.duration(result.seconds)
            print(result.verdict, flush=True)
            failures = 0 if result.verdict == PASSED else failures + 1
            if time.monotonic() >= deadline or failures == FAILURES_MAX:
                break
    except KeyboardInterrupt:
        print("interrupted")
    except OSError as error:
        print(error)
    runner.print_table([["PART", "SEED", "RESULT", "TIME"], *rows])
    print(f"\nThe logs are in {directory}. Repeat a turn with: make soak PARTS=PART FIRST_SEED=SEED MINUTES=0")
    return {verdict for _, _, verdict, _ in rows} == {PASSED}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("parts", nargs="*", help="the parts to run; `seeds` selects all that start with `seeds-`")
    parser.add_argument("--minutes", type=int, default=300, help="the time after which no turn starts")
    parser.add_argument("--seed", type=int, default=random.randrange(10**9), help="the first seed")
    arguments = parser.parse_args()
    if min(arguments.minutes, arguments.seed) < 0:
        parser.error("the minutes and the seed must not be negative")
    names = [part.name for part in parts.select(parts.soak(arguments.seed), arguments.parts)]
    directory = runner.TARGET / "soak"
    runner.lock()
    runner.interrupt_on_termination()
    for part in (parts.SETUP, parts.BUILD):
        log = directory / f"{part.name}.log"
        print(f"{part.name} ...", flush=True)
        if runner.run(part, log).verdict != PASSED:
            sys.exit(f"{part.name} failed; see {log}")
    return 0 if soak(turns(names, arguments.seed), arguments.minutes * 60, directory) else 1


if __name__ == "__main__":
    runner.exit_with(main)
