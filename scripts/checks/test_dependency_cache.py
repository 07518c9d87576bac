"""Tests the cache of CI on a build directory with the names that Cargo writes."""

import os

import pytest

from dependency_cache import restore, save

LOCK = """
[[package]]
name = "serde-json"
source = "registry"
[[package]]
name = "rialto-node"
[[package]]
name = "prost-build"
[[package]]
name = "prost-build"
source = "registry"
"""


def files(package, digit):
    unit = f"{package}-{digit * 16}"
    return {f".fingerprint/{unit}/lib", f"build/{unit}/out/code.rs", f"deps/lib{unit.replace('-', '_', 1)}.rlib"}


def listing(directory):
    return {str(path.relative_to(directory)) for path in directory.rglob("*") if path.is_file()}


@pytest.fixture
def root(tmp_path):
    (tmp_path / "Cargo.lock").write_text(LOCK)
    (tmp_path / "Makefile").write_text("")
    (tmp_path / "Cargo.toml").write_text("[profile.dev]\ndebug = false\n")
    for name in files("serde-json", "a") | files("rialto-node", "b") | files("prost-build", "c") | {"rialtod"}:
        path = tmp_path / "first" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
        os.utime(path, (1000, 1000))
    save(tmp_path, tmp_path / "first", tmp_path / "cache")
    return tmp_path


def test_only_dependencies_come_back_and_they_keep_their_times(root):
    restore(root, root / "second", root / "cache")
    assert listing(root / "second") == files("serde-json", "a")
    assert {(root / "second" / name).stat().st_mtime for name in files("serde-json", "a")} == {1000}


@pytest.mark.parametrize(
    ("name", "line"),
    [("Cargo.lock", 'version = "2"'), ("Cargo.toml", "opt-level = 1"), ("Makefile", "export CARGO_INCREMENTAL = 1")],
)
def test_another_lock_file_or_profile_gets_nothing(root, name, line):
    (root / name).write_text((root / name).read_text() + line)
    restore(root, root / "second", root / "cache")
    assert not (root / "second").exists()


def test_the_cache_keeps_two_entries_and_deletes_nothing_else(root, monkeypatch):
    (root / "cache/pip").mkdir()
    for level in "123":
        monkeypatch.setenv("CARGO_PROFILE_DEV_OPT_LEVEL", level)
        save(root, root / "first", root / "cache")
    assert len(list((root / "cache").iterdir())) == 3
    assert (root / "cache/pip").exists()
    assert restore(root, root / "second", root / "cache") == "restored the dependencies"
