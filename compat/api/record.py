"""Records the Rust and Python interfaces of a release in compat/releases/COMMIT. Usage: record.py COMMIT"""

import json
import lzma
import sys
from pathlib import Path

import python_api
import rustdoc
import signatures
from rustdoc import Json

# Every library that `rialtod` or `rialto` links, and `rialto_chaos` and `rialto_locks_sim`, which 5dfb702c released.
LIBRARIES = [
    "rialto_chaos",
    "rialto_cli",
    "rialto_client",
    "rialto_compose",
    "rialto_data",
    "rialto_linger",
    "rialto_locks",
    "rialto_locks_service",
    "rialto_locks_sim",
    "rialto_node",
    "rialto_node_acme",
    "rialto_node_api",
    "rialto_node_audit",
    "rialto_node_backups",
    "rialto_node_base",
    "rialto_node_block",
    "rialto_node_dns",
    "rialto_node_driver",
    "rialto_node_executor",
    "rialto_node_floating",
    "rialto_node_images",
    "rialto_node_logs",
    "rialto_node_mesh",
    "rialto_node_mirror",
    "rialto_node_network",
    "rialto_node_notify",
    "rialto_node_oidc",
    "rialto_node_otlp",
    "rialto_node_outbound",
    "rialto_node_pools",
    "rialto_node_proxy",
    "rialto_node_task",
    "rialto_node_tunnel",
    "rialto_node_upgrade",
    "rialto_operations",
    "rialto_paths",
    "rialto_pools",
    "rialto_protocol",
    "rialto_sim",
    "rialto_sizing",
    "rialto_storage",
    "rialto_version",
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
