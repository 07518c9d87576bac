"""Records the Rust and Python interfaces of a release in compat/releases/COMMIT. Usage: record.py COMMIT"""

import json
import lzma
import sys
from collections.abc import Collection
from pathlib import Path

import crates
import earlier_pins
import python_api
import rustdoc
import signatures
from rustdoc import Json

RELEASES = rustdoc.ROOT / "compat/releases"


def pins_before(commit: str) -> dict[str, set[str]]:
    """Returns the checks of all other releases, because only the newest one is ever recorded."""
    return earlier_pins.read(file.read_text() for file in RELEASES.glob("*/*.rs") if file.parent.name != commit)


def record_rust(commit: str, described: dict[str, Json], libraries: Collection[str], directory: Path) -> None:
    """Pins the additions to `libraries`. `described` also has the crates whose types they may name."""
    pinned = {name: described[name] for name in sorted(libraries)}
    (directory / "rustdoc.json.xz").write_bytes(lzma.compress(json.dumps(pinned, separators=(",", ":")).encode()))
    (directory / "signatures.rs").write_text(signatures.generate(commit, described, libraries, pins_before(commit)))


def record_python(commit: str, directory: Path) -> None:
    with rustdoc.checkout(commit) as sources:
        sys.path.insert(0, str(sources / "sdk/python/src"))
        api = python_api.describe("rialto")
    lines = ",\n".join(f"{json.dumps(name)}: {json.dumps(api[name])}" for name in sorted(api))
    (directory / "python.json").write_text(f"{{\n{lines}\n}}\n")


def main(commit: str) -> None:
    directory = RELEASES / commit
    directory.mkdir(exist_ok=True)
    record_python(commit, directory)

    # A public crate may name the released types of an internal one.
    released = {path.partition("::")[0] for path in pins_before(commit)}
    described = rustdoc.describe_commit(commit, {*crates.public(), *released})
    record_rust(commit, described, crates.public(), directory)


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    main(sys.argv[1])
