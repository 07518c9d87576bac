"""Runs cargo-semver-checks on each released library. Usage: semver.py RELEASE...

The tool cannot follow a re-export into another crate, and it regards a hidden alias as a removal. The files
`signatures.rs` are the allowlist for these findings, so each one is backed by a check that the compiler makes.
"""

import json
import lzma
import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import NamedTuple

import earlier_pins
import rustdoc
from public_items import PublicItems
from rustdoc import ROOT, TARGET, Json

_RELEASES = ROOT / "compat/releases"
_FINDINGS_EXIT_CODE = 100
_ALLOWED_LINTS = re.compile(
    r"(module|struct|enum|trait|function|pub_module_level_const|pub_static)_(missing|now_doc_hidden)"
)
# Libraries whose modules have moved to another crate since a release, under the same names. The tool compares them with
# that crate too.
_MOVED_TO = {
    ("5dfb702c", "rialto_node"): "rialto_node_peer",
    ("293ea295", "rialto_node"): "rialto_node_peer",
    ("293ea295", "rialto_operations"): "rialto_data",
    ("293ea295", "rialto_protocol"): "rialto_data",
    ("bb2a02a6", "rialto_node"): "rialto_node_peer",
}


class Finding(NamedTuple):
    lint: str
    message: str


def findings(released: Json, current: Json) -> list[Finding]:
    """Returns the changes for which cargo-semver-checks requires a new major version."""
    with tempfile.TemporaryDirectory() as scratch:
        command = ["cargo-semver-checks", "semver-checks", "--release-type=minor", "--color=never"]
        for side, crate in ("baseline", released), ("current", current):
            Path(scratch, side).write_text(json.dumps(crate))
            command.append(f"--{side}-rustdoc={scratch}/{side}")
        result = subprocess.run(command, capture_output=True, text=True)
    sections = re.findall(r"^--- failure (\w+):.*?^Failed in:\n((?:  [^\n]*\n)+)", result.stdout, re.M | re.S)
    found = [Finding(lint, line.strip()) for lint, lines in sections for line in lines.splitlines()]
    if result.returncode != (_FINDINGS_EXIT_CODE if found else 0) or len(sections) != result.stdout.count(
        "--- failure"
    ):
        sys.exit(f"{result.stdout}{result.stderr}cargo-semver-checks failed with exit code {result.returncode}")
    return found


def is_allowed(finding: Finding, released: PublicItems, current: PublicItems, pinned: set[str]) -> bool:
    """Tells whether the finding is about an item that the tool cannot see, and that a compile check pins."""
    subject = re.match(r"(?:\w+ )?([\w:]+)(?:, previously)? in file ", finding.message)
    if not subject or not _ALLOWED_LINTS.fullmatch(finding.lint):
        return False
    paths = {subject[1]}
    if "::" not in subject[1]:
        # Some lints give only the old or new name of a definition. Then every item of that name needs a check.
        items = [item for side in (released, current) for item in side.paths.items()]
        paths = {path for (_, definition), found in items if definition.endswith(f"::{subject[1]}") for path in found}
        paths &= {path for found in released.paths.values() for path in found}
    return bool(paths) and paths <= pinned


def check(name: str, released: Json, current: Json, pinned: set[str]) -> tuple[list[Finding], int]:
    """Returns the breaking changes of a library, and the number of allowed findings."""
    before, after = PublicItems({name: released}), PublicItems({name: current})
    found = findings(released, current)
    breaking = [finding for finding in found if not is_allowed(finding, before, after, pinned)]
    return breaking, len(found) - len(breaking)


def renamed(crate: Json, name: str) -> Json:
    """Returns the crate with `name` at the start of its public paths."""
    root = str(crate["root"])
    return crate | {"index": crate["index"] | {root: crate["index"][root] | {"name": name}}}


def check_the_gate() -> None:
    """Exits unless the gate rejects a new field and a moved item without a pin, and allows the pinned items."""

    def describe(name: str, source: str) -> Json:
        with tempfile.TemporaryDirectory() as scratch:
            Path(scratch, f"{name}.rs").write_text(source)
            return rustdoc.run([f"{name}.rs", "--crate-type=lib", "--edition=2024"], Path(scratch), dict(os.environ))

    old = "pub struct Grows { pub old: u8 } pub struct Pinned; pub struct Unpinned; pub struct Former;"
    new = """
        pub struct Grows { pub old: u8, pub new: u8 }
        pub use std::ops::{RangeFull as Pinned, RangeFull as Unpinned};
        pub struct Renamed;
        #[doc(hidden)] pub use Renamed as Former;
    """
    released = describe("sample", old)
    current = renamed(describe("moved", new), "sample")
    pinned = set(earlier_pins.read(["pin!(sample::Grows {});\npin!(sample::Pinned {});\npin!(sample::Former {});"]))
    breaking, allowed = check("sample", released, current, pinned)
    rejected = sorted((finding.lint, finding.message.split()[1].rstrip(",")) for finding in breaking)
    if rejected != [("constructible_struct_adds_field", "Grows.new"), ("struct_missing", "sample::Unpinned")]:
        sys.exit(f"the gate does not work: it rejected {breaking} and allowed {allowed} findings in its own test")


def rebuilt(release: str, libraries: list[str], version: int) -> dict[str, Json]:
    """Describes the release in the format of this toolchain. The first call checks all of its dependencies."""
    cache = TARGET / "released" / f"{release}-rustdoc-{version}.json"
    if not cache.exists():
        print(f"this toolchain writes rustdoc format {version}; describing {release} again", flush=True)
        cache.parent.mkdir(parents=True, exist_ok=True)
        cache.with_suffix(".new").write_text(json.dumps(rustdoc.describe_commit(release, libraries)))
        cache.with_suffix(".new").rename(cache)
    crates: dict[str, Json] = json.loads(cache.read_text())
    return crates


def allowlist() -> set[str]:
    """Returns the paths that any release pins. A release omits those that an earlier one has."""
    files = sorted(_RELEASES.glob("*/signatures.rs"))
    included = (ROOT / "compat/examples/paths.rs").read_text()
    for release in (file.parent.name for file in files):
        if f'#[path = "../releases/{release}/signatures.rs"]' not in included:
            sys.exit(f"compat/examples/paths.rs does not include the compile checks of {release}")

    return set(earlier_pins.read(file.read_text() for file in files))


def breaks(release: str, released: dict[str, Json], current: dict[str, Json], pinned: set[str]) -> bool:
    """Prints the breaking changes since a release, and tells whether there is one."""
    version = next(iter(current.values()))["format_version"]
    if version != next(iter(released.values()))["format_version"]:
        released = rebuilt(release, list(released), version)

    failed = False
    for name in released:
        breaking, allowed = check(name, released[name], current[name], pinned)
        if moved_to := _MOVED_TO.get((release, name)):
            breaking += check(name, released[name], renamed(current[moved_to], name), pinned)[0]

        print(f"{name}: {len(breaking)} breaking changes since {release}, {allowed} findings left to signatures.rs")
        for finding in breaking:
            print(f"  {finding.lint}: {finding.message}")
        failed |= bool(breaking)

    return failed


def main(releases: list[str]) -> int:
    check_the_gate()

    # The allowlist counts only if the compiler accepts it.
    pinned = allowlist()
    command = ["cargo", "check", "--quiet", "--workspace", "--example", "paths"]
    failed = subprocess.run(command, cwd=ROOT).returncode != 0

    recordings = {
        release: json.loads(lzma.decompress((_RELEASES / release / "rustdoc.json.xz").read_bytes()))
        for release in releases
    }
    libraries = {name for released in recordings.values() for name in released}
    current = rustdoc.describe(ROOT, TARGET, {*libraries, *_MOVED_TO.values()})
    for release, released in recordings.items():
        failed |= breaks(release, released, current, pinned)

    return int(failed)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]) if sys.argv[1:] else __doc__)
