"""Keeps the compiled dependencies between runs of CI.

Usage: dependency_cache.py restore|save CACHE_DIRECTORY

The cache holds only packages from a registry. It never holds this project's code or anything that a test has written.
Cargo still checks every restored package, so a stale entry costs time but cannot change a result.
"""

import hashlib
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from runner import ROOT, TARGET

# The second entry serves a branch with another lock file.
ENTRIES_MAX = 2
# The directory may hold the caches of other programs. Only names with this prefix are ever deleted.
PREFIX = "rialto-dependencies-"


def key(root: Path) -> str:
    """A digest of the lock file, the profiles, the compilers and the variables that configure them."""
    profiles = (root / "Cargo.toml").read_text().partition("[profile.")[2]
    compilers = [subprocess.check_output(command) for command in (["rustc", "-vV"], ["cc", "--version"])]
    prefixes = ("CARGO_PROFILE_", "CARGO_INCREMENTAL", "RUSTFLAGS", "CFLAGS")
    variables = sorted(item for item in os.environ.items() if item[0].startswith(prefixes))
    exports = re.findall(r"export CARGO_.*", (root / "Makefile").read_text())

    facts = [(root / "Cargo.lock").read_bytes(), profiles, compilers, variables, exports]
    return hashlib.sha256(repr(facts).encode()).hexdigest()[:16]


def dependencies(root: Path) -> set[str]:
    """The names of the packages from a registry. A name that a package of this project also has is left out."""
    foreign, own = set(), set()
    for package in (root / "Cargo.lock").read_text().split("[[package]]")[1:]:
        name = package.split('"')[1]
        if '\nsource = "registry' in package:
            foreign.add(name)
        else:
            own.add(name)
    return foreign - own


def files_of_dependencies(root: Path, build: Path) -> list[str]:
    """The paths in `build` that belong to dependencies. Each name has the hash of its compilation."""
    names = dependencies(root)
    units = (path.name.rsplit("-", 1) for path in (build / ".fingerprint").iterdir())
    hashes = {digits for name, digits in units if name in names}

    paths = []
    for directory in (".fingerprint", "build", "deps"):
        for path in (build / directory).glob("*"):
            found = re.search(r"-([0-9a-f]{16})(\.|$)", path.name)
            if found and found[1] in hashes:
                paths.append(f"{directory}/{path.name}")
    return paths


def save(root: Path, build: Path, cache: Path) -> str:
    entry = cache / (PREFIX + key(root))
    if entry.exists():
        return "already has these dependencies"

    # An entry gets its name only when it is complete. Cargo compares the files' times, so the copy keeps them.
    cache.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=cache, prefix=PREFIX) as scratch:
        partial = Path(scratch, "entry")
        partial.mkdir()
        subprocess.run(["cp", "-a", "--parents", *files_of_dependencies(root, build), partial], cwd=build, check=True)
        partial.rename(entry)

    for old in sorted(cache.glob(f"{PREFIX}*"), key=lambda path: path.stat().st_mtime)[:-ENTRIES_MAX]:
        shutil.rmtree(old)
    return "saved the dependencies"


def restore(root: Path, build: Path, cache: Path) -> str:
    entry = cache / (PREFIX + key(root))
    if build.exists():
        return "not used, because this checkout has a build"
    if not entry.exists():
        return "has no entry for this lock file, profile and compiler"

    # Half a copy could hold a truncated library that Cargo takes for fresh.
    build.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=build.parent) as scratch:
        partial = Path(scratch, "build")
        subprocess.run(["cp", "-a", entry, partial], check=True)
        partial.rename(build)

    entry.touch()
    return "restored the dependencies"


if __name__ == "__main__":
    actions = {"save": save, "restore": restore}
    if len(sys.argv) != 3 or sys.argv[1] not in actions:
        sys.exit(__doc__)
    print("dependency cache:", actions[sys.argv[1]](ROOT, TARGET / "debug", Path(sys.argv[2]).resolve()))
