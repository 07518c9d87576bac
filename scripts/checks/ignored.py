"""Fails if an ignored test belongs to no part of `make verify` or `make soak`."""

import json
import subprocess
import sys

import parts
from runner import ROOT


def ignored_tests(filterset: str) -> list[str]:
    command = ["scripts/nextest", "list", "--cargo-quiet", "--message-format=json", "--run-ignored=only"]
    listing = json.loads(subprocess.check_output([*command, "-E", filterset], cwd=ROOT))
    return [
        f"{binary} {name}"
        for binary, suite in listing["rust-suites"].items()
        for name, test in suite["testcases"].items()
        if test["filter-match"]["status"] == "matches"
    ]


def main() -> int:
    covered = " | ".join(f"({part.ignored})" for part in parts.VERIFY + parts.soak(1) if part.ignored)
    orphans = ignored_tests(f"not ({covered})")
    for test in orphans:
        print(f"error: nothing runs the ignored test {test}; add it to a part in scripts/checks/parts.py")
    return 1 if orphans else 0


if __name__ == "__main__":
    sys.exit(main())
