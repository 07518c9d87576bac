"""Installs packages in a worker's container. It is sent as source, and imports nothing from the SDK.

The workers of one machine share the cache. The one that holds the file lock runs pip in a scratch directory, and then
renames the result into place. The kernel releases the lock of a worker that is killed, and the next one starts over.
"""

from __future__ import annotations

import ctypes
import fcntl
import hashlib
import importlib
import importlib.util
import os
import shutil
import signal
import site
import subprocess
import sys
import sysconfig
import tempfile
import time
from contextlib import suppress
from pathlib import Path

_LOCK_POLL_SECONDS = 0.1
# How often pip runs if a signal ends it.
_RUNS_MAX = 3
_OUTPUT_TAIL_BYTES = 2000
FILE_OPTIONS = ("-r", "--requirement", "-c", "--constraint")
# pip replaces this variable in a requirements file. It names the directory of the files that the pool has sent.
FILES_VARIABLE = "RIALTO_PIP_FILES"


def install(
    cache: str, arguments: list[str], files: dict[str, bytes], variables: dict[str, str], timeout: float, after: int
) -> None:
    """Makes the packages importable in this process and in its children, behind the first `after` directories."""
    deadline = time.monotonic() + timeout
    # A machine with an older peer mounts no cache.
    root = Path(cache) if os.path.isdir(cache) else Path(tempfile.gettempdir(), "rialto-pip")
    # An image may have several interpreters, and that of the image `host` may be upgraded.
    home = root / hashlib.sha256(f"{sys.executable} {sys.version} {listed(arguments)}".encode()).hexdigest()[:16]
    packages = home / "packages"
    if not packages.is_dir():
        home.mkdir(parents=True, exist_ok=True)
        with open(home / "lock", "a") as lock:
            while not _try_lock(lock.fileno()):
                if time.monotonic() > deadline:
                    raise RuntimeError(f"another worker is still installing them after {timeout:g} s (`pip_timeout`)")
                time.sleep(_LOCK_POLL_SECONDS)
            if not packages.is_dir():
                try:
                    _create(packages, arguments, files, variables, deadline)
                except subprocess.TimeoutExpired as error:
                    raise RuntimeError(f"pip took longer than {timeout:g} s (`pip_timeout`)\n{error.output}") from None
    _activate(packages, after)


def listed(arguments: list[str]) -> list[bytes]:
    """Returns the content of the requirements and constraints files that pip's arguments name."""
    contents, is_file = [], False
    for word in arguments:
        option, _, value = word.partition("=") if word.startswith("--") else (word[:2], "", word[2:])
        path = word if is_file else value if option in FILE_OPTIONS else ""
        if os.path.isfile(path):
            contents.append(Path(path).read_bytes())
        is_file = word in FILE_OPTIONS
    return contents


def _try_lock(descriptor: int) -> bool:
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def _create(
    packages: Path, arguments: list[str], files: dict[str, bytes], variables: dict[str, str], deadline: float
) -> None:
    for _ in range(_RUNS_MAX):
        for abandoned in packages.parent.glob("scratch-*"):
            shutil.rmtree(abandoned, ignore_errors=True)
        # The name is new each time, because the pip of a killed worker may still write to its own directory.
        with tempfile.TemporaryDirectory(prefix="scratch-", dir=packages.parent, ignore_cleanup_errors=True) as name:
            scratch = Path(name)
            for file, content in files.items():
                (scratch / file).write_bytes(content)
            target = scratch / "packages"
            target.mkdir()
            command = [*_pip(), "install", "--target", str(target)]
            command += [str(scratch / word) if word in files else word for word in arguments]
            code, output = _run(command, variables, scratch, deadline)
            if code == 0:
                _flush(target)
                target.rename(packages)
                return
            if code > 0:
                raise RuntimeError(f"pip ended with exit code {code}\n{output}")
    raise RuntimeError(f"pip was killed {_RUNS_MAX} times by signal {-code}, probably because it ran out of memory")


def _pip() -> list[str]:
    """Returns the command of the image's pip, or of the copy in the standard library."""
    if importlib.util.find_spec("pip"):
        return [sys.executable, "-m", "pip"]
    bundle = importlib.util.find_spec("ensurepip")
    directories = [Path(one, "_bundled") for one in (bundle and bundle.submodule_search_locations) or []]
    # Debian and Fedora keep that copy elsewhere.
    if elsewhere := sysconfig.get_config_var("WHEEL_PKG_DIR"):
        directories.append(Path(elsewhere))
    for directory in directories:
        for wheel in directory.glob("pip-*.whl"):
            return [sys.executable, str(wheel / "pip")]
    raise RuntimeError(f"{sys.executable} has no pip; use an image that has it")


def _run(command: list[str], variables: dict[str, str], scratch: Path, deadline: float) -> tuple[int, str]:
    """Returns pip's exit code and the end of its output. It leaves none of pip's processes behind."""
    quiet = dict.fromkeys(["PIP_NO_INPUT", "PIP_NO_CACHE_DIR", "PIP_DISABLE_PIP_VERSION_CHECK"], "1")
    environment = {**os.environ, **variables, **quiet, "PIP_ROOT_USER_ACTION": "ignore", "TMPDIR": str(scratch)}
    environment[FILES_VARIABLE] = str(scratch)
    with open(scratch / "output", "w+b") as log:
        process = subprocess.Popen(
            command, env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True
        )
        code = None
        with suppress(subprocess.TimeoutExpired):
            code = process.wait(max(0.0, deadline - time.monotonic()))
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
        log.seek(max(0, log.seek(0, os.SEEK_END) - _OUTPUT_TAIL_BYTES))
        output = log.read().decode(errors="replace").strip()
    if code is None:
        raise subprocess.TimeoutExpired("pip", 0, output)
    return code, output


def _flush(directory: Path) -> None:
    """Writes the files to disk, so that a power failure cannot leave empty ones in the cache."""
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        if ctypes.CDLL(None).syncfs(descriptor) != 0:
            os.sync()
    finally:
        os.close(descriptor)


def _activate(packages: Path, after: int) -> None:
    sys.path.insert(after, str(packages))
    # This reads the `.pth` files.
    site.addsitedir(str(packages))
    importlib.invalidate_caches()
    for name, directory, position in [("PYTHONPATH", packages, after), ("PATH", packages / "bin", 0)]:
        directories = os.environ[name].split(os.pathsep) if os.environ.get(name) else []
        directories.insert(position, str(directory))
        os.environ[name] = os.pathsep.join(directories)
