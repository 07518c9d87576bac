"""Describes the packages that a pool's workers install, and names the cache that holds them."""

from __future__ import annotations

import ast
import hashlib
import inspect
import json
import os
import pickle
import pkgutil
import re
import shlex
import subprocess
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from .. import specs
from . import _install
from ._pip_files import LocalFiles

# The name of `_install` in a worker.
_MODULE = "rialto_install"
_CACHE_PATH = "/rialto-cache"
_CONFIG_SECONDS = 60
# The options of pip that select the sources of packages.
_SOURCES = ("index-url", "extra-index-url", "no-index", "find-links")
# The options that the workers inherit from this computer.
_INHERITED = (*_SOURCES, "trusted-host")
_CREDENTIALS = re.compile(r"(?<=://)[^/\s]*@")


@dataclass(frozen=True)
class Requirements:
    """What a worker passes to pip. It travels through the worker's session, so no credential reaches the ledger."""

    arguments: list[str]
    # The contents of local wheels and requirements files, by the names that stand for them in `arguments`.
    files: dict[str, bytes]
    variables: dict[str, str]
    key: str

    def template(self) -> dict[str, Any]:
        """Returns the fields that give a task the cache."""
        return {"container": {"network": {"task": {"cache": {"path": _CACHE_PATH, "key": self.key}}}}}

    def call(self, timeout: float, after: int) -> tuple[bytes, bytes]:
        """Returns the pickled function and arguments of `_install.install`."""
        arguments = (_CACHE_PATH, self.arguments, self.files, self.variables, timeout, after)
        return pickle.dumps(_Installer()), pickle.dumps((arguments, {}))


class _Installer:
    """Becomes `_install.install` when a worker unpickles it."""

    def __reduce__(self) -> tuple[Any, ...]:
        return pkgutil.resolve_name, (f"{_MODULE}:install",)


def sources() -> dict[str, tuple[bool, str]]:
    """Returns the module that a worker needs for `Requirements.call`."""
    return {_MODULE: (False, inspect.getsource(_install))}


def read(pip: Sequence[str], environment: Mapping[str, str], project_digest: str | None = None) -> Requirements | None:
    """Reads the argument `pip`. `environment` holds the variables of the workers."""
    words: list[str] = []
    for entry in map(os.fspath, specs.words(pip)):
        if entry.startswith("-"):
            words += shlex.split(entry)
        elif entry.strip():
            words.append(entry.strip())

    local = LocalFiles(has_project=project_digest is not None)
    arguments = local.replace_arguments(words)
    if not arguments:
        return None
    own = {name: value for name, value in environment.items() if name.startswith("PIP_")}
    options = [argument.partition("=")[0] for argument in arguments if argument.startswith("-")]
    names_source = {"-i", "-f"} & {option[:2] for option in options} or any(
        f"--{source}" in options or _variable(source) in own for source in _SOURCES
    )
    variables = own if names_source else {**_local_settings(), **own}
    digests = {name: _digest(name, content) for name, content in local.files.items()}
    # Otherwise an edit of the project would install everything again.
    if project_digest and local.uses_project:
        digests["."] = project_digest
    identity = json.dumps([arguments if options else sorted(set(arguments)), digests, variables], sort_keys=True)
    # The key is visible in the namespace, and a new token must not empty the cache.
    key = hashlib.sha256(_CREDENTIALS.sub("", identity).encode()).hexdigest()
    return Requirements(arguments, local.files, variables, f"pip-{key}")


def _digest(name: str, content: bytes) -> str:
    if not name.endswith(".whl"):
        content = _CREDENTIALS.sub("", content.decode()).encode()
    return hashlib.sha256(content).hexdigest()


def _variable(option: str) -> str:
    return "PIP_" + option.upper().replace("-", "_")


def _local_settings() -> dict[str, str]:
    """Returns the index settings in this computer's `pip.conf` and environment, as variables."""
    command = [sys.executable, "-m", "pip", "config", "list"]
    try:
        listing = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, timeout=_CONFIG_SECONDS).stdout
    except (OSError, subprocess.TimeoutExpired):
        listing = b""
    configured = dict(re.findall(r"""^([\w.-]+)=(['"].*)$""", listing.decode(errors="replace"), re.MULTILINE))
    settings = {}
    for option in _INHERITED:
        written = configured.get(f"install.{option}") or configured.get(f"global.{option}")
        if value := os.environ.get(_variable(option)) or (written and ast.literal_eval(written)):
            settings[_variable(option)] = " ".join(value.split())
    return settings
