"""Compares the Python SDK with each release, and tests the comparison."""

import importlib
import json
import sys
from pathlib import Path

import pytest

from python_api import breaks, describe

RELEASES = Path(__file__).parents[1] / "releases"


def test_the_sdk_keeps_the_names_and_signatures_of_each_release():
    pins = sorted(RELEASES.glob("*/python.json"))
    assert pins
    current = describe("rialto")
    assert [f"{pin.parent.name}: {it}" for pin in pins for it in breaks(json.loads(pin.read_text()), current)] == []


SAMPLE = """
from __future__ import annotations
from dataclasses import dataclass
from typing import Literal, TypedDict

def wait(until: Literal["up", "down"]) -> Literal["yes", "no"]: ...

def run(image: str, /, count: int = 1, *rest: str, wait: bool = True) -> int | None: ...

class Failed(TimeoutError): ...

class Options(TypedDict, total=False):
    cpus: float

@dataclass(frozen=True)
class Status:
    state: str
    code: int = 0

class _Link: ...

class Task:
    def __init__(self, link: _Link) -> None:
        self.name, self._link = "", link
    def __enter__(self) -> Task: ...
    def stop(self) -> None: ...
    @property
    def age(self) -> float: ...
"""


@pytest.fixture
def changed(tmp_path, monkeypatch):
    def describe_source(directory, source):
        package = tmp_path / directory / "sample"
        package.mkdir(parents=True)
        (package / "__init__.py").write_text(source)
        monkeypatch.syspath_prepend(package.parent)
        importlib.invalidate_caches()
        try:
            return describe("sample")
        finally:
            del sys.modules["sample"]

    def compare(old, new):
        assert old in SAMPLE
        return list(breaks(describe_source("old", SAMPLE), describe_source("new", SAMPLE.replace(old, new))))

    return compare


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("class _Link", "def added(): ...\nclass _Link"),
        ("wait: bool = True", "quiet: bool = False, wait: bool = True"),
        ("wait: bool = True", "wait: bool = True, **more: str"),
        ("image: str, /", "name: str = '', /"),
        ("count: int", "count: int | str"),
        ("-> int | None", "-> int"),
        ('"up", "down"', '"up", "down", "gone"'),
        ("Failed(TimeoutError)", "Failed(TimeoutError, LookupError)"),
        ("cpus: float", "cpus: float\n    memory: int"),
        ("code: int = 0", "code: int = 0\n    note: str = ''"),
        ("link: _Link)", "link: _Link, more: int)"),
    ],
)
def test_a_compatible_change_passes(changed, old, new):
    assert changed(old, new) == []


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("def run", "def start", "sample.run was removed"),
        ("def run", "async def run", "changed from function to coroutine function"),
        ("count: int", "number: int", "parameter count was removed"),
        ("/, count: int = 1", "count: int = 1, /", "parameter count was removed"),
        ("count: int = 1", "first: int = 0, count: int = 1", "parameter count was removed"),
        ("count: int = 1", "count: int = 1, second: int = 0", "parameter rest was removed"),
        ("count: int = 1", "count: int = 2", "parameter count lost its default 1"),
        ("wait: bool = True", "wait: bool", "parameter wait lost its default True"),
        ("wait: bool = True", "wait: bool = True, user: str", "parameter user is new and required"),
        ("image: str", "image: bytes", "parameter image accepts bytes instead of str"),
        ("-> int | None", "-> int | str | None", "gives int | str | None"),
        ('"up", "down"', '"up"', "parameter until accepts"),
        ('"yes", "no"', '"yes", "no", "maybe"', "gives Literal"),
        ("Failed(TimeoutError)", "Failed(OSError)", "no longer derives from builtins.TimeoutError"),
        ("cpus: float", "cores: float", "sample.Options.cpus was removed"),
        (", total=False", "", "sample.Options.cpus: is now required"),
        ("state: str", "state: str\n    note: str", "parameter note is new and required"),
        ("self.name,", "self.title,", "sample.Task.name was removed"),
        ("__enter__", "_enter", "sample.Task.__enter__ was removed"),
        ("    @property\n", "", "sample.Task.age: changed from attribute"),
    ],
)
def test_an_incompatible_change_fails(changed, old, new, message):
    assert any(message in change for change in changed(old, new))
