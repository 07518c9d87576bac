"""Records the Rust and Python interfaces of a release in compat/releases/COMMIT. Usage: record.py COMMIT"""

import json
import lzma
import sys
from pathlib import Path

import python_api
import rustdoc
import signatures
from rustdoc import Json

LIBRARIES = [
    "rialto_chaos",
    "rialto_client",
    "rialto_locks",
    "rialto_locks_service",
    "rialto_locks_sim",
    "rialto_node",
    "rialto_protocol",
    "rialto_sim",
    "rialto_storage",
]


def record_rust(commit: str, crates: dict[str, Json], directory: Path) -> None:
    (directory / "rustdoc.json.xz").write_bytes(lzma.compress(json.dumps(crates, separators=(",", ":")).encode()))
    (directory / "signatures.rs").write_text(signatures.generate(commit, crates))


def record_python(commit: str, directory: Path) -> None:
    with rustdoc.checkout(commit) as sources:
        sys.path.insert(0, str(sources / "sdk/python/src"))
        api = python_api.describe("rialto")
    lines = ",\n".join(f"{json.dumps(name)}: {json.dumps(api[name])}" for name in sorted(api))
    (directory / "python.json").write_text(f"{{\n{lines}\n}}\n")


def main(commit: str) -> None:
    directory = rustdoc.ROOT / "compat/releases" / commit
    directory.mkdir(exist_ok=True)
    record_python(commit, directory)
    record_rust(commit, rustdoc.describe_commit(commit, LIBRARIES), directory)


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    main(sys.argv[1])
