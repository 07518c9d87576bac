"""The source code that is sent to each worker, so that its image needs only an interpreter."""

from __future__ import annotations

import importlib
import importlib.util
import inspect
import pkgutil
import sys
from collections.abc import Iterable
from importlib.machinery import ModuleSpec
from types import ModuleType

from . import _worker

# The container's first process. It ends on SIGTERM, and the kernel reaps the orphans that it inherits.
KEEPER = """\
import os, signal
signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
signal.signal(signal.SIGCHLD, signal.SIG_IGN)
while True:
    signal.pause()
"""

# Starts `_worker`. It works with every version of Python, so that the pool can report a wrong one. The calls get no
# standard input, and their standard output joins standard error.
BOOTSTRAP = """\
import os, sys
requests, replies = os.fdopen(os.dup(0), "rb"), os.fdopen(os.dup(1), "wb")
os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
os.dup2(2, 1)
name = sys.implementation.name if hasattr(sys, "implementation") else "cpython"
replies.write(("\\nrialto-worker %s %d.%d\\n" % ((name,) + tuple(sys.version_info[:2]))).encode())
replies.flush()
scope = {"__name__": "rialto_worker"}
exec(compile(requests.read(int(requests.readline() or os._exit(0))), "rialto_worker.py", "exec"), scope)
scope["main"](requests, replies)
"""
GREETING = b"\nrialto-worker "
# Pickled functions contain bytecode, which changes with each minor version.
VERSION = f"{sys.implementation.name} {sys.version_info.major}.{sys.version_info.minor}"


def startup(modules: Iterable[ModuleType | str], further: _worker.Sources | None = None) -> bytes:
    """Returns what a worker reads first: its program, and the sources of cloudpickle and `modules`, and `further`."""
    if isinstance(modules, str):
        raise TypeError(f"expected a list of modules, not the string {modules!r}")
    sources = dict(further or {})
    for module in ["cloudpickle", *modules]:
        name = module if isinstance(module, str) else module.__name__
        if name == "__main__":
            raise ValueError("__main__ need not be in `modules`, because its functions are sent with each call")
        # A submodule can be imported only through its package.
        spec = importlib.util.find_spec(name.partition(".")[0])
        if spec is None:
            raise ModuleNotFoundError(f"cannot send the module {name!r}, because it does not exist")
        _collect(spec, sources)
    program = inspect.getsource(_worker).encode()
    return b"%d\n" % len(program) + program + _worker.encode(sources)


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
