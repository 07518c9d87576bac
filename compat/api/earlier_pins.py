"""Reads the compile checks of earlier releases, so that a new release repeats none of them."""

import re
from collections import defaultdict
from collections.abc import Iterable

_PIN = re.compile(r"^pin!\(([\w:#= ]+) \{(.*?)\}\);$", re.M | re.S)
# The form of `293ea295/discriminants.rs`.
_NUMBERS = re.compile(r"^pin!\(([\w:]+): (.*)\);$", re.M)
# A check has one line, except for the implementation of a trait.
_CHECK_START = re.compile(r"\n    (?!impl<|[ }])")


def discriminants(numbers: Iterable[tuple[str, int]]) -> str:
    """Returns the check of the numbers of an enum's variants."""
    return f"const _: () = assert!({' && '.join(f'It::{name} as i128 == {number}' for name, number in numbers)});"


def read(sources: Iterable[str]) -> dict[str, set[str]]:
    """Returns the checks of each path that the sources pin."""
    checks: dict[str, set[str]] = defaultdict(set)
    for source in sources:
        for paths, body in _PIN.findall(source):
            for path in paths.split(" = "):
                checks[path].update(_CHECK_START.split(body.rstrip())[1:])

        for path, variants in _NUMBERS.findall(source):
            numbers = [(name, int(number)) for name, number in re.findall(r"(\w+) = (-?\d+)", variants)]
            checks[path].add(discriminants(numbers))

    return dict(checks)
