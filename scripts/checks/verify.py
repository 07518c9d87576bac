"""Runs the release check part by part, and prints one table.

A part that has passed with the current sources does not run again, so an interrupted run resumes.
"""

import argparse
import hashlib
import json
import os
import subprocess
from collections.abc import Callable
from pathlib import Path

import parts
import runner
from runner import PASSED, Part, Result

NOT_RUN = "not run"
UNKNOWN_SOURCES = os.urandom(20).hex()


class SourcesChanged(Exception):
    """The working tree changed while a part ran."""


def hash_sources(root: Path, target: Path) -> str:
    """Hashes the files of the working tree, except the ignored ones and the target directory."""
    if not (root / ".git").exists():
        # Nothing identifies these sources, so no later run resumes this one.
        return UNKNOWN_SOURCES
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard", "--", "."]
    if target.is_relative_to(root):
        command.append(f":(exclude,literal){target.relative_to(root)}")
    listing = subprocess.run(command, cwd=root, stdout=subprocess.PIPE)
    if listing.returncode != 0:
        raise SystemExit("Git cannot list the sources")
    digest = hashlib.sha256()
    for name in sorted(set(listing.stdout.split(b"\0"))):
        path = root / os.fsdecode(name)
        if path.is_file():
            content = hashlib.sha256(path.read_bytes()).digest()
            digest.update(repr((name, os.access(path, os.X_OK), content)).encode())
    return digest.hexdigest()


class Verification:
    """The latest result of each part. It is stored in a directory, beside the part's log."""

    def __init__(self, table: list[Part], directory: Path, read_sources: Callable[[], str]) -> None:
        self.table = {part.name: part for part in table}
        self.directory = directory
        self.read_sources = read_sources
        self.sources = read_sources()
        self.tried: set[str] = set()

    def stored(self, name: str) -> tuple[Result, str]:
        """Returns a part's latest result, and the hash of the sources that it had."""
        try:
            fields = json.loads((self.directory / f"{name}.json").read_text())
            return Result(fields["verdict"], fields["seconds"]), fields["sources"]
        except (FileNotFoundError, ValueError, KeyError, TypeError):
            return Result(NOT_RUN, 0), self.sources

    def store(self, name: str, result: Result) -> None:
        fields = {"verdict": result.verdict, "seconds": result.seconds, "sources": self.sources}
        self.directory.mkdir(parents=True, exist_ok=True)
        (self.directory / f"{name}.json").write_text(json.dumps(fields))

    def has_passed(self, name: str) -> bool:
        result, sources = self.stored(name)
        return result.verdict == PASSED and sources == self.sources

    def run(self, name: str) -> None:
        if name in self.tried:
            return
        self.tried.add(name)
        part = self.table[name]
        self.store(name, Result(NOT_RUN, 0))
        for need in part.needs:
            # It runs even if it has passed, because another build may have replaced its files since.
            self.run(need)
            if not self.has_passed(need):
                self.store(name, Result(f"NEEDS {need}", 0))
                return
        print(f"{name} ... ", end="", flush=True)
        result = runner.run(part, self.directory / f"{name}.log")
        if self.read_sources() != self.sources:
            raise SourcesChanged
        self.store(name, result)
        print(result.verdict, flush=True)

    def resume(self, names: list[str], again: bool = False) -> None:
        if again:
            for name in names:
                self.store(name, Result(NOT_RUN, 0))
        for name in names:
            if not self.has_passed(name):
                self.run(name)

    def print_table(self, names: list[str]) -> None:
        rows = [["PART", "RESULT", "TIME"]]
        total = 0.0
        for name in self.table:
            if name in names or name in self.tried:
                result, sources = self.stored(name)
                has_run = result.seconds > 0
                outdated = " with other sources" if has_run and sources != self.sources else ""
                rows.append([name, result.verdict + outdated, runner.duration(result.seconds) if has_run else ""])
                total += result.seconds
        passed = sum(self.has_passed(row[0]) for row in rows[1:])
        runner.print_table([*rows, ["total", f"{passed} of {len(rows) - 1} passed", runner.duration(total)]])
        print(f"\nThe logs are in {self.directory}.")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("parts", nargs="*", help="the parts to run; `lab` selects all that start with `lab-`")
    parser.add_argument("--again", action="store_true", help="also run the parts that have passed")
    parser.add_argument("--status", action="store_true", help="only print the table")
    arguments = parser.parse_args()
    names = [part.name for part in parts.select(parts.VERIFY, arguments.parts)]
    directory = runner.TARGET / "verify"
    verification = Verification(parts.VERIFY, directory, lambda: hash_sources(runner.ROOT, runner.TARGET))
    if arguments.status:
        verification.print_table(names)
        return 0
    runner.lock()
    runner.interrupt_on_termination()
    try:
        verification.resume(names, arguments.again)
    except KeyboardInterrupt:
        print("interrupted")
    except SourcesChanged:
        print("the sources changed, so this part does not count; see `git status`")
    except OSError as error:
        print(error)
    verification.print_table(names)
    return 0 if all(map(verification.has_passed, names)) else 1


if __name__ == "__main__":
    runner.exit_with(main)
