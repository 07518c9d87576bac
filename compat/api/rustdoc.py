#!/usr/bin/env python3
"""Describes the libraries of a workspace with rustdoc's JSON output.

Cargo runs this file in place of rustdoc, and it only saves the command. The commands run after cargo has released the
target directory, so they can run at idle priority. Only they see RUSTC_BOOTSTRAP, which would make cargo check the
dependencies again.
"""

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

Json = dict[str, Any]

ROOT = Path(__file__).resolve().parents[2]
TARGET = ROOT / os.environ.get("CARGO_TARGET_DIR", "target")
_FLAGS = ["-Zunstable-options", "--output-format=json", "--document-private-items", "--document-hidden-items"]


def run(arguments: list[str], directory: Path, environment: dict[str, str]) -> Json:
    """Runs rustdoc on one crate."""
    with tempfile.TemporaryDirectory() as output:
        command = ["rustdoc", *arguments, *_FLAGS, "--cap-lints=allow", "-o", output]
        subprocess.run(command, cwd=directory, env=environment | {"RUSTC_BOOTSTRAP": "1"}, check=True)
        (file,) = Path(output).glob("*.json")
        # A constant that is built from CARGO_MANIFEST_DIR holds a path of this machine.
        return _pruned(json.loads(file.read_text().replace(f"{directory}/", "")))


def describe(workspace: Path, build: Path, libraries: Collection[str]) -> dict[str, Json]:
    """Describes the libraries. Cargo reuses the dependencies that it has checked in the directory `build`."""
    with tempfile.TemporaryDirectory() as scratch:
        settings = {"RUSTDOC": __file__, "CARGO_TARGET_DIR": scratch, "CARGO_BUILD_BUILD_DIR": str(build)}
        command = ["cargo", "doc", "--quiet", "--workspace", "--lib", "--no-deps"]
        subprocess.run(command, cwd=workspace, env=os.environ | settings, check=True)
        saved = {name: json.loads(Path(scratch, f"{name}.command").read_text()) for name in libraries}
        return {name: run(arguments, workspace, environment) for name, (arguments, environment) in saved.items()}


def describe_commit(commit: str, libraries: Collection[str]) -> dict[str, Json]:
    """Describes the libraries of a commit. In a shared target directory, cargo would confuse them with this tree's."""
    with checkout(commit) as sources:
        return describe(sources, sources / "target", libraries)


@contextmanager
def checkout(commit: str) -> Iterator[Path]:
    """Unpacks a commit into a temporary directory."""
    archive = subprocess.run(["git", "archive", commit], cwd=ROOT, stdout=subprocess.PIPE)
    if archive.returncode:
        sys.exit(f"commit {commit} is not in this repository; in a shallow clone, run 'git fetch --unshallow'")
    with tempfile.TemporaryDirectory() as sources:
        subprocess.run(["tar", "-x", "-C", sources], input=archive.stdout, check=True)
        yield Path(sources)


def _pruned(crate: Json) -> Json:
    """Removes comments, this machine's file names and each type's copies of blanket impls."""
    index = crate["index"]
    copies = {item["id"] for item in index.values() if item["inner"].get("impl", {}).get("blanket_impl")}
    for copy in copies:
        del index[str(copy)]
    for item in index.values():
        item.update(docs=None, links={}, attrs=[it for it in item["attrs"] if "span: /" not in str(it)])
        if item["span"] and os.path.isabs(item["span"]["filename"]):
            item["span"] = None
        (inner,) = item["inner"].values()
        for key in ("impls", "implementations"):
            if isinstance(inner, dict) and key in inner:
                inner[key] = [impl for impl in inner[key] if impl not in copies]
    for external in crate["external_crates"].values():
        external.update(html_root_url=None, path="")
    return crate


def _save_command(arguments: list[str]) -> None:
    output = arguments.index("-o")
    del arguments[output : output + 2]
    arguments = [argument for argument in arguments if not argument.startswith(("--error-format", "--json", "--emit"))]
    environment = {name: value for name, value in os.environ.items() if name != "CARGO_MAKEFLAGS"}
    file = Path(environment["CARGO_TARGET_DIR"], f"{environment['CARGO_CRATE_NAME']}.command")
    file.write_text(json.dumps([arguments, environment]))


if __name__ == "__main__":
    _save_command(sys.argv[1:])
