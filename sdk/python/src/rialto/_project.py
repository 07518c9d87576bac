"""Reads the files of a project or a package. A project follows the rules of the CLI's `--project`."""

from __future__ import annotations

import logging
import os
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from . import _ignore

_log = logging.getLogger(__name__)

PROJECT_BYTES_MAX = 512 << 20
# A package is sent without being asked for its data, and may have to fit into a worker's memory.
PACKAGE_BYTES_MAX = 64 << 20
ENTRIES_MAX = 100_000
_NAMED_MAX = 5
_OWN_IGNORE_FILE = ".rialtoignore"


class Entry(NamedTuple):
    """A file with its content, a symlink with its target, or a directory."""

    path: str
    mode: int
    content: bytes


class TooLarge(ValueError):
    """The files exceed a limit."""


def read_project(root: Path) -> list[Entry]:
    """Returns the entries that the ignore files leave, each directory before its content."""
    if not root.is_dir():
        raise ValueError(f"the project {root} is not a directory")

    ignore_files = [_OWN_IGNORE_FILE] if (root / _OWN_IGNORE_FILE).is_file() else [_OWN_IGNORE_FILE, ".gitignore"]
    reader = _Reader(root, ignore_files, PROJECT_BYTES_MAX, is_package=False)
    entries = reader.read()

    left_out = sorted(reader.left_out, key=lambda path: path.count("/"))[:_NAMED_MAX]
    _log.info("sending %s (%d KiB); left out: %s", root, reader.size >> 10, ", ".join(left_out) or "nothing")
    return entries


def read_package(root: Path) -> list[Entry]:
    """Like `read_project`, but follows symlinks as an import does. `.gitignore` would hide generated modules."""
    return _Reader(root, [_OWN_IGNORE_FILE], PACKAGE_BYTES_MAX, is_package=True).read()


class _Reader:
    """One walk through a directory."""

    def __init__(self, root: Path, ignore_files: list[str], bytes_max: int, *, is_package: bool) -> None:
        self._root = root.resolve()
        self._ignore_files = ignore_files
        self._bytes_max = bytes_max
        self._is_package = is_package
        self.size = 0
        self.left_out: list[str] = []

    def read(self) -> list[Entry]:
        entries: list[Entry] = []
        for path, status in self._walk(self._root, [], {self._root}):
            name = path.relative_to(self._root).as_posix()
            self.size += status.st_size if stat.S_ISREG(status.st_mode) else 0
            if self.size > self._bytes_max or len(entries) == ENTRIES_MAX:
                raise TooLarge(
                    f"{self._root} exceeds {self._bytes_max >> 20} MiB or {ENTRIES_MAX} entries at {name!r}; list "
                    f"what the workers do not need in {_OWN_IGNORE_FILE}"
                )

            if stat.S_ISLNK(status.st_mode):
                content = self._target(path, name)
            else:
                content = path.read_bytes() if stat.S_ISREG(status.st_mode) else b""
            entries.append(Entry(name, status.st_mode, content))
        return entries

    def _walk(
        self, directory: Path, rules: list[_ignore.Rule], above: set[Path]
    ) -> Iterator[tuple[Path, os.stat_result]]:
        candidates = (directory / name for name in self._ignore_files)
        if ignore_file := next((file for file in candidates if file.is_file()), None):
            rules = rules + _ignore.parse(ignore_file.read_bytes(), len(directory.relative_to(self._root).parts))

        for path in sorted(directory.iterdir()):
            if self._is_package and not _belongs_to_package(path, above):
                continue

            name = path.relative_to(self._root).as_posix()
            status = path.stat() if self._is_package else path.lstat()
            is_directory = stat.S_ISDIR(status.st_mode)
            is_environment = is_directory and os.path.isfile(path / "pyvenv.cfg")
            if path.name == ".git" or is_environment or _ignore.is_ignored(rules, name, is_directory):
                self.left_out.append(name)
            elif is_directory:
                yield path, status
                yield from self._walk(path, rules, above | {path.resolve()})
            elif stat.S_ISREG(status.st_mode) or stat.S_ISLNK(status.st_mode):
                yield path, status

    def _target(self, link: Path, name: str) -> bytes:
        target = os.readlink(link)
        # A path that leaves the project and returns by its name would break, because the copy has another name.
        leaves = os.path.normpath(os.path.join(os.path.dirname(name), target)).split(os.sep)[0] == os.pardir
        if os.path.isabs(target) or leaves or not Path(os.path.realpath(link)).is_relative_to(self._root):
            raise ValueError(
                f"the symlink {name!r} is absolute or leads out of the project; replace it, or list it in "
                f"{_OWN_IGNORE_FILE}"
            )
        return os.fsencode(target)


def _belongs_to_package(path: Path, above: set[Path]) -> bool:
    """Excludes bytecode, what this program cannot read either, and symlinks that form a loop."""
    return path.name != "__pycache__" and os.access(path, os.R_OK) and path.resolve() not in above
