"""The program that runs calls in a worker's container. It is sent as source, and imports nothing from the SDK.

Each request and each reply is a pickle that follows its length. The first requests hold the setup and the files. Every
later one is a batch: a list of `(function, arguments)`, both pickled. A function of `None` repeats the previous one. A
reply is `(outcomes, returned, seconds)`: the outcomes of the next calls, the number of calls at the end of the batch
that will not run here, and the batch's duration so far. A batch is complete when the replies account for all its calls.
"""

from __future__ import annotations

import functools
import importlib.abc
import importlib.util
import linecache
import os
import pickle
import shutil
import stat
import struct
import sys
import threading
import time
import traceback
from collections import deque
from collections.abc import Callable
from importlib.machinery import ModuleSpec
from types import FunctionType, ModuleType
from typing import Any, BinaryIO

LENGTH = struct.Struct("<Q")
# After this time, a batch reports its outcomes and returns its remaining calls, which other workers can then take.
BATCH_SECONDS = 0.1
# A batch also ends when its outcomes reach this size.
BATCH_BYTES_MAX = 1 << 20

# For each module's name: whether it is a package, and its source.
Sources = dict[str, tuple[bool, str]]
# A pickled result and `None`, or a pickled exception and its traceback. An exception that cannot be pickled is empty.
Outcome = tuple[bytes, str | None]


def encode(message: object) -> bytes:
    data = pickle.dumps(message, pickle.HIGHEST_PROTOCOL)
    return LENGTH.pack(len(data)) + data


class _Importer(importlib.abc.MetaPathFinder, importlib.abc.Loader):
    """Imports the modules that the pool has sent."""

    def __init__(self, sources: Sources) -> None:
        self._sources = sources

    def find_spec(self, name: str, path: object, target: object = None) -> ModuleSpec | None:
        if name not in self._sources:
            return None
        return importlib.util.spec_from_loader(name, self, is_package=self._sources[name][0])

    def exec_module(self, module: ModuleType) -> None:
        is_package, source = self._sources[module.__name__]
        file = module.__file__ = module.__name__.replace(".", "/") + ("/__init__.py" if is_package else ".py")
        # Tracebacks read their lines from this cache.
        linecache.cache[file] = (len(source), None, source.splitlines(keepends=True), file)
        exec(compile(source, file, "exec", dont_inherit=True), module.__dict__)


class _Worker:
    """Runs batches on the main thread. A second thread cuts a batch short while one of its calls is slow."""

    def __init__(self, replies: BinaryIO) -> None:
        self._replies = replies
        self._pid = os.getpid()
        self._dumps: Callable[[object], bytes] = importlib.import_module("cloudpickle").dumps
        self._lock = threading.Lock()
        self._calls: deque[tuple[bytes, bytes]] = deque()
        self._outcomes: list[Outcome] = []
        self._function = b""
        self._began = 0.0
        self._has_batch = threading.Event()
        threading.Thread(target=self._watch, daemon=True).start()

    def run(self, batch: list[tuple[bytes | None, bytes]]) -> None:
        with self._lock:
            for function, arguments in batch:
                self._function = function or self._function
                self._calls.append((self._function, arguments))
            self._began = time.monotonic()
            if len(batch) > 1:
                self._has_batch.set()
            call = self._calls.popleft()
        size = 0
        while True:
            outcome = self._call(*call)
            size += len(outcome[0])
            with self._lock:
                self._outcomes.append(outcome)
                if not self._calls or size >= BATCH_BYTES_MAX:
                    return self._reply()
                call = self._calls.popleft()

    def _watch(self) -> None:
        while self._has_batch.wait():
            time.sleep(max(0.0, self._began + BATCH_SECONDS - time.monotonic()))
            with self._lock:
                if time.monotonic() >= self._began + BATCH_SECONDS:
                    self._reply()

    def _reply(self) -> None:
        self._has_batch.clear()
        if self._outcomes or self._calls:
            self._replies.write(encode((self._outcomes, len(self._calls), time.monotonic() - self._began)))
            self._replies.flush()
            self._outcomes = []
            self._calls.clear()

    def _call(self, function: bytes, arguments: bytes) -> Outcome:
        try:
            args, kwargs = pickle.loads(arguments)
            result = (_plain_function(function) or pickle.loads(function))(*args, **kwargs)
            self._end_if_forked(None)
            return self._dumps(result), None
        except BaseException as error:
            self._end_if_forked(error)
            frames = error.__traceback__ and error.__traceback__.tb_next
            text = "".join(traceback.format_exception(type(error), error, frames))
            try:
                return self._dumps(error), text
            except Exception:
                return b"", text

    def _end_if_forked(self, error: BaseException | None) -> None:
        """Ends a child that has left the call that forked it, as the end of a script would. It must not reply."""
        if os.getpid() == self._pid:
            return
        code: object = 1
        try:
            if error is None or isinstance(error, SystemExit):
                code = error and error.code
                if not isinstance(code, int | None):
                    print(code, file=sys.stderr)
            else:
                traceback.print_exception(error)
            sys.stdout.flush()
        finally:
            os._exit(code & 0xFF if isinstance(code, int) else code is not None)


@functools.lru_cache(maxsize=4)
def _plain_function(pickled: bytes) -> Callable[..., Any] | None:
    """Returns a function for reuse. Other callables have state, so each call needs its own copy of them."""
    function = pickle.loads(pickled)
    return function if isinstance(function, FunctionType) else None


def _receive(requests: BinaryIO) -> Any:
    header = requests.read(LENGTH.size)
    return pickle.loads(requests.read(LENGTH.unpack(header)[0])) if header else None


def _disconnect(streams: list[BinaryIO]) -> None:
    """Takes the pool's streams from a forked child, which would keep them open after a crash of the worker."""
    null = os.open(os.devnull, os.O_RDWR)
    # The child may reuse the descriptors, so its own children find the list empty.
    while streams:
        os.dup2(null, streams.pop().fileno(), inheritable=False)
    os.close(null)


def _create_root(token: str) -> str:
    """Returns an empty directory for the pool's files. It replaces that of a process which crashed in this task."""
    # A container with a read-only root still has `/dev/shm`.
    parents = [os.environ.get("TMPDIR", ""), "/tmp", "/var/tmp"]
    parent = next((path for path in parents if os.access(path, os.W_OK)), "/dev/shm")

    root = os.path.abspath(os.path.join(parent, f"rialto-{os.environ['RIALTO_TASK']}-{token}"))
    shutil.rmtree(root, ignore_errors=True)
    os.mkdir(root, 0o755)
    return root


def _unpack(root: str, name: str, mode: int, content: bytes) -> None:
    path = os.path.join(root, name)
    os.makedirs(path if stat.S_ISDIR(mode) else os.path.dirname(path), exist_ok=True)

    if stat.S_ISLNK(mode):
        os.symlink(content, path)
    elif stat.S_ISREG(mode):
        # A large file arrives in several parts.
        with open(path, "ab") as file:
            file.write(content)
        os.chmod(path, 0o755 if mode & stat.S_IXUSR else 0o644)


def _enter(root: str, import_path: list[str], working_dir: str | None) -> None:
    """Makes the files importable in this process and in its children."""
    directories = [os.path.join(root, directory) for directory in import_path]
    sys.path[:0] = directories
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [*directories, os.environ.get("PYTHONPATH")]))

    if working_dir:
        os.chdir(os.path.join(root, working_dir))
        os.environ["PWD"] = os.getcwd()


def main(requests: BinaryIO, replies: BinaryIO) -> None:
    os.register_at_fork(after_in_child=functools.partial(_disconnect, [requests, replies]))
    sources, token, count, import_path, working_dir = _receive(requests)
    sys.meta_path.insert(0, _Importer(sources))
    worker = _Worker(replies)

    if count:
        root = _create_root(token)
        for _ in range(count):
            _unpack(root, *_receive(requests))
        _enter(root, import_path, working_dir)

    while batch := _receive(requests):
        worker.run(batch)
    # Threads that the calls have left behind must not keep the process alive.
    os._exit(0)
