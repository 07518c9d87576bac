"""The patterns of an ignore file, with git's rules."""

from __future__ import annotations

import os
import re
import string
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TypeVar

Part = TypeVar("Part")
Item = TypeVar("Item")

# For each byte of a name, the values that it may have. `None` is `*`.
_Glob = list[frozenset[int] | None]

_ANY = frozenset(range(256))
_GRAPHIC = string.digits + string.ascii_letters + string.punctuation
_CLASSES = {
    b"alnum": string.digits + string.ascii_letters,
    b"alpha": string.ascii_letters,
    b"blank": " \t",
    b"cntrl": "".join(map(chr, [*range(32), 127])),
    b"digit": string.digits,
    b"graph": _GRAPHIC,
    b"lower": string.ascii_lowercase,
    b"print": _GRAPHIC + " ",
    b"punct": string.punctuation,
    b"space": " \t\n\r",
    b"upper": string.ascii_uppercase,
    b"xdigit": string.hexdigits,
}
_TOKEN = re.compile(rb"\\(?P<escaped>.)|\[(?P<not>[!^]?)(?P<set>\]?(?:\[:\w+:\]|\\.|[^\]\\])*)\]|.", re.DOTALL)
_MEMBER = re.compile(rb"\[:(?P<class>\w+):\]|\\?(?P<first>.)(?:-\\?(?P<last>.))?", re.DOTALL)
_UP_TO_TRAILING_SPACES = re.compile(rb"(?: *(?:\\.|[^ ]))*", re.DOTALL)


@dataclass(frozen=True)
class Rule:
    """One line of an ignore file."""

    # The number of directories between the project and the ignore file.
    depth: int
    # A glob for each name of the path. `None` is `**`.
    globs: list[_Glob | None]
    is_anchored: bool
    is_negated: bool
    needs_directory: bool

    def matches(self, names: Sequence[bytes], is_directory: bool) -> bool:
        if self.needs_directory and not is_directory:
            return False
        return _matches(self.globs, names[self.depth :] if self.is_anchored else names[-1:], _matches_name)


def parse(text: bytes, depth: int) -> list[Rule]:
    """Returns the rules of an ignore file. As in git, a malformed pattern matches nothing."""
    lines = text.removeprefix(b"\xef\xbb\xbf").split(b"\n")
    rules = (_rule(line.removesuffix(b"\r"), depth) for line in lines if not line.startswith(b"#"))
    return [rule for rule in rules if rule]


def is_ignored(rules: Sequence[Rule], path: str, is_directory: bool) -> bool:
    """Whether the last rule that matches a path of the project excludes it."""
    names = os.fsencode(path).split(b"/")
    return next((not rule.is_negated for rule in reversed(rules) if rule.matches(names, is_directory)), False)


def _rule(line: bytes, depth: int) -> Rule | None:
    trimmed = _UP_TO_TRAILING_SPACES.match(line)
    line = trimmed[0] if trimmed else b""
    pattern = line.removeprefix(b"!").removesuffix(b"/")
    if not pattern:
        return None

    is_anchored = b"/" in pattern
    globs: list[_Glob] = [[]]
    for token in _TOKEN.finditer(pattern.removeprefix(b"/")):
        if token[0] in (b"/", b"\\/"):
            globs.append([])
        else:
            globs[-1].append(_values(token))

    parts = [None if is_anchored and len(glob) > 1 and set(glob) == {None} else glob for glob in globs]
    # A final `**` matches everything in a directory, but not the directory.
    if parts[-1] is None:
        parts.append([None])
    return Rule(depth, parts, is_anchored, line.startswith(b"!"), line.endswith(b"/"))


def _values(token: re.Match[bytes]) -> frozenset[int] | None:
    if token["set"] is None:
        special = {b"*": None, b"?": _ANY, b"[": frozenset[int](), b"\\": frozenset[int]()}
        return special.get(token[0], frozenset(token["escaped"] or token[0]))

    values: set[int] = set()
    for member in _MEMBER.finditer(token["set"]):
        if member["class"]:
            values.update(_CLASSES.get(member["class"], "").encode())
        else:
            values.update(member["first"], range(member["first"][0], (member["last"] or member["first"])[0] + 1))
    return _ANY - values if token["not"] and values else frozenset(values)


def _matches_name(glob: _Glob, name: bytes) -> bool:
    return _matches(glob, name, frozenset.__contains__)


def _matches(parts: Sequence[Part | None], items: Sequence[Item], fits: Callable[[Part, Item], bool]) -> bool:
    """Whether the parts match all items, where `None` matches any number of them. It takes at most quadratic time."""
    part = item = 0
    # Only the latest wildcard ever needs to take a further item.
    retry: tuple[int, int] | None = None
    while item < len(items):
        if part < len(parts) and (current := parts[part]) is None:
            part += 1
            retry = (part, item + 1)
        elif part < len(parts) and current is not None and fits(current, items[item]):
            part += 1
            item += 1
        elif retry:
            part, item = retry
            retry = (part, item + 1)
        else:
            return False
    return all(rest is None for rest in parts[part:])
