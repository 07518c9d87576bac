"""The code and the files that are sent to each worker, so that its image needs only an interpreter."""

from __future__ import annotations

import functools
import hashlib
import importlib
import importlib.util
import inspect
import logging
import os
import pkgutil
import secrets
import stat
import sys
from collections.abc import Iterable
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import ModuleType

from .. import _project
from .._project import Entry
from . import _holder, _worker

_log = logging.getLogger(__name__)

# The directories of a worker's copy.
_MODULES = "modules"
_PROJECT = "project"
# A worker holds one part of a file in memory, so a file can be larger than the worker's memory limit.
_PART_BYTES = 1 << 20

# The container's first process. It ends on SIGTERM, and the kernel reaps the orphans that it inherits.
KEEPER = """\
import os, signal
signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
signal.signal(signal.SIGCHLD, signal.SIG_IGN)
while True:
    signal.pause()
"""

# Starts `_holder`. It works with every version of Python, so that the pool can report a wrong one.
BOOTSTRAP = """\
import os, sys
name = sys.implementation.name if hasattr(sys, "implementation") else "cpython"
os.write(1, ("\\nrialto-worker %s %d.%d\\n" % ((name,) + tuple(sys.version_info[:2]))).encode())
with os.fdopen(os.dup(0), "rb") as source:
    program = source.read(int(source.readline() or os._exit(0)))
exec(compile(program, "rialto_holder.py", "exec"), {"__name__": "rialto_holder"})
"""
GREETING = b"\nrialto-worker "
# Pickled functions contain bytecode, which changes with each minor version.
VERSION = f"{sys.implementation.name} {sys.version_info.major}.{sys.version_info.minor}"


def holder(name: str, offset: int | None) -> bytes:
    """Returns what `BOOTSTRAP` reads. The arguments are those of `_holder.main`."""
    return _program(f"{_source(_holder)}\nmain({name!r}, {offset!r})\n")


class Shipment:
    """A project and modules, as they were when the pool was created."""

    def __init__(self, modules: Iterable[ModuleType | str], project: str | os.PathLike[str] | None) -> None:
        if isinstance(modules, str):
            raise TypeError(f"expected a list of modules, not the string {modules!r}")

        # A pool without files needs no writable directory, because its workers import these sources from memory.
        self._sources: _worker.Sources = {}
        self._entries: list[Entry] = []
        self._working_dir: str | None = None
        self.import_path: list[str] = []
        """The directories of the copy that come first in a worker's `sys.path`."""
        self.project_digest: str | None = None

        _collect(_find("cloudpickle"), self._sources)
        for spec in {spec.name: spec for spec in map(_find, modules)}.values():
            self._add_module(spec)
        if self._entries:
            self.import_path.append(_MODULES)
        if project is not None:
            self._add_project(Path(project).expanduser().resolve())

    def startup(self, further: _worker.Sources) -> list[bytes]:
        """Returns what a worker reads first: its program, its setup and its files."""
        sources = {**self._sources, **further}
        parts = [
            _worker.encode((entry.path, entry.mode, entry.content[start : start + _PART_BYTES]))
            for entry in self._entries
            for start in range(0, len(entry.content) or 1, _PART_BYTES)
        ]
        setup = (sources, secrets.token_hex(8), len(parts), self.import_path, self._working_dir)
        return [_program(_source(_worker)), _worker.encode(setup), b"".join(parts)]

    def _add_module(self, spec: ModuleSpec) -> None:
        # This also refuses extension modules, which were compiled for this computer.
        sources: _worker.Sources = {}
        _collect(spec, sources)

        try:
            entries = _read_module(spec)
        except _project.TooLarge as error:
            _log.warning("sending the package %s without its data files: %s", spec.name, error)
            entries = []

        if entries:
            self._entries += (entry._replace(path=f"{_MODULES}/{entry.path}") for entry in entries)
        else:
            self._sources.update(sources)

    def _add_project(self, root: Path) -> None:
        entries = _project.read_project(root)
        self._entries.append(Entry(_PROJECT, stat.S_IFDIR, b""))
        self._entries += (entry._replace(path=f"{_PROJECT}/{entry.path}") for entry in entries)
        self._working_dir = _PROJECT

        digest = hashlib.sha256()
        for entry in entries:
            digest.update(repr((entry.path, entry.mode, len(entry.content))).encode())
            digest.update(entry.content)
        self.project_digest = digest.hexdigest()

        # The workers import from the same directories of the project as this program, such as `src`.
        sent = {root / entry.path: f"{_PROJECT}/{entry.path}" for entry in entries if stat.S_ISDIR(entry.mode)}
        sent[root] = _PROJECT
        local = [*(Path(os.path.realpath(directory)) for directory in sys.path), root]
        self.import_path += dict.fromkeys(sent[directory] for directory in local if directory in sent)


@functools.cache
def _source(module: ModuleType) -> str:
    return inspect.getsource(module)


def _program(source: str) -> bytes:
    return b"%d\n" % len(source.encode()) + source.encode()


def _find(module: ModuleType | str) -> ModuleSpec:
    name = module if isinstance(module, str) else module.__name__
    if name == "__main__":
        raise ValueError("__main__ need not be in `modules`, because its functions are sent with each call")

    # A submodule can be imported only through its package.
    spec = importlib.util.find_spec(name.partition(".")[0])
    if spec is None:
        raise ModuleNotFoundError(f"cannot send the module {name!r}, because it does not exist")
    return spec


def _read_module(spec: ModuleSpec) -> list[Entry]:
    """Returns the files of a module or a package. One in an archive has none."""
    if spec.submodule_search_locations is None:
        if not spec.origin or not os.path.isfile(spec.origin):
            return []
        return [Entry(f"{spec.name}.py", stat.S_IFREG, Path(spec.origin).read_bytes())]

    directories = [Path(location) for location in spec.submodule_search_locations]
    if not all(directory.is_dir() for directory in directories):
        return []

    # A namespace package can have several directories, of which the first wins.
    entries = {entry.path: entry for one in reversed(directories) for entry in _project.read_package(one)}
    return [entry._replace(path=f"{spec.name}/{entry.path}") for entry in entries.values()]


def _collect(spec: ModuleSpec, sources: _worker.Sources) -> None:
    """Adds a module and its submodules, without importing them."""
    locations = spec.submodule_search_locations
    # A namespace package has no file.
    source = "" if spec.origin is None else getattr(spec.loader, "get_source", lambda _: None)(spec.name)
    if source is None:
        raise ValueError(f"cannot send the module {spec.name}, which has no Python source; install it in the image")
    sources[spec.name] = (locations is not None, source)
    for child in pkgutil.iter_modules(locations or [], f"{spec.name}."):
        if found := child.module_finder.find_spec(child.name, None):
            _collect(found, sources)
