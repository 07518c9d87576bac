"""Reads which library crates are Rialto's public interface, and which are internal."""

import re
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
LIST = ROOT / "docs/design/extending.md"
INTERNAL = "//! Internal: what this crate adds after version 0.1.3 may change in any release."
"""The first line of each library crate that is not public."""


def public() -> list[str]:
    """Returns the libraries in the table of public crates, with the names that Rust gives them."""
    section = re.search(r"^## Public crates\n(.*?)^## ", LIST.read_text(), re.M | re.S)
    if not section:
        sys.exit(f"{LIST} has no section 'Public crates'")

    return [name.replace("-", "_") for name in re.findall(r"^\| `([\w-]+)` \|", section[1], re.M)]


def roots(workspace: Path) -> dict[str, Path]:
    """Returns the root file of each library of a workspace. `tomllib` would need Python 3.11."""
    members = re.search(r"^members = \[(.*?)\]", (workspace / "Cargo.toml").read_text(), re.M | re.S)
    assert members

    found = {}
    for member in re.findall(r'"(.+?)"', members[1]):
        manifest = (workspace / member / "Cargo.toml").read_text()
        name = re.findall(r'^name = "(.+)"', manifest, re.M)[0]
        path = re.search(r'^\[lib\]\n(?:.+\n)*?path = "(.+)"', manifest, re.M)
        root = workspace / member / (path[1] if path else "src/lib.rs")
        if root.exists():
            found[name.replace("-", "_")] = root

    return found
