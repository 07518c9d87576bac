"""Finds the files of this computer that pip's arguments name, and gives them the names that they have in a worker."""

from __future__ import annotations

import codecs
import os
import re
import shlex
from pathlib import Path

from ._install import FILE_OPTIONS, FILES_VARIABLE

_BYTES_MAX = 256 << 20
_COMMENT = re.compile(r"(^|\s+)#.*")
_ATTACHED_VALUE = re.compile(r"(--requirement|--constraint|--editable|--find-links)=(.+)|(-[rcef])(.+)")
_WHEEL = re.compile(r"(.+?\.whl)((?:[\[;\s].*)?)")
_EDITABLE = ("-e", "--editable")
_LINKS = ("-f", "--find-links")
# The options after which a text file is no list of requirements.
_OTHER_FILES = ("--build-constraint", "--cert", "--log", "--report")


class LocalFiles:
    """The wheels and requirements files to send. A path that does not exist here is left for the worker to find."""

    def __init__(self, *, has_project: bool) -> None:
        self._has_project = has_project
        self._names: dict[Path, str] = {}
        self.files: dict[str, bytes] = {}
        self.uses_project = False
        """Whether pip reads from its working directory."""

    def replace_arguments(self, words: list[str]) -> list[str]:
        """Returns the arguments for pip in a worker."""
        arguments: list[str] = []
        for word in words:
            option = arguments[-1] if arguments else ""
            if attached := _ATTACHED_VALUE.fullmatch(word):
                arguments += self._option(attached[1] or attached[3], attached[2] or attached[4], Path()) or [word]
            elif option in (*FILE_OPTIONS, *_EDITABLE, *_LINKS):
                arguments[-1:] = self._option(option, word, Path()) or [option, word]
            elif word.endswith(".txt") and option not in _OTHER_FILES and _is_file(word):
                arguments += ["-r", self._add_requirements(Path(word).expanduser())]
            elif word.endswith(".whl") and _is_file(word):
                arguments.append(self._add_wheel(word))
            else:
                self.uses_project |= _is_relative_path(word)
                arguments.append(word)
        return arguments

    def _option(self, option: str, value: str, directory: Path) -> list[str] | None:
        """Returns what replaces an option that stands in a file of `directory`, if anything does."""
        path = directory / os.path.expanduser(value)
        if option in FILE_OPTIONS and os.path.isfile(path):
            return [option, self._add_requirements(path)]

        if option in (*FILE_OPTIONS, *_LINKS):
            self.uses_project |= ":" not in value and not os.path.isabs(value)
        elif option in _EDITABLE and self._has_project and _is_relative_path(value):
            # The cache is shared, so it must not point to one worker's copy of the project.
            self.uses_project = True
            return [value]
        return None

    def _add_requirements(self, path: Path) -> str:
        if name := self._names.get(path.resolve()):
            return name
        name = self._names[path.resolve()] = f"{len(self._names) + 1}-{re.sub(r'[^A-Za-z0-9.]', '_', path.name)}"

        content = path.read_bytes()
        is_utf16 = content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
        text = content.decode("utf-16" if is_utf16 else "utf-8-sig", "replace")

        lines = "\n".join(_COMMENT.sub("", line) for line in text.splitlines()).replace("\\\n", "").split("\n")
        self._add(name, "\n".join(self._replace_line(line.strip(), path) for line in lines).encode())
        return name

    def _replace_line(self, line: str, file: Path) -> str:
        # pip finds a wheel from its working directory, and a nested file from the file that names it.
        if not line.startswith("-"):
            if (wheel := _WHEEL.fullmatch(line)) and _is_file(wheel[1]):
                return f"${{{FILES_VARIABLE}}}/{self._add_wheel(wheel[1])}{wheel[2]}"
            self.uses_project |= _is_relative_path(line)
            return line

        try:
            words = shlex.split(line)
        except ValueError as error:
            raise ValueError(f"{file} has an invalid option: {error}") from None
        if attached := _ATTACHED_VALUE.fullmatch(words[0]):
            words[:1] = [attached[1] or attached[3], attached[2] or attached[4]]

        replaced = self._option(words[0], words[1], file.parent) if len(words) == 2 else None
        return " ".join(replaced) if replaced else line

    def _add_wheel(self, name: str) -> str:
        path = Path(name).expanduser()
        self._check_room(path.stat().st_size)
        self._add(path.name, path.read_bytes())
        return path.name

    def _add(self, name: str, content: bytes) -> None:
        self._check_room(len(content))
        self.files[name] = content

    def _check_room(self, size: int) -> None:
        if size + sum(map(len, self.files.values())) > _BYTES_MAX:
            raise ValueError(f"the files in `pip` exceed {_BYTES_MAX >> 20} MiB; serve the wheels from an index")


def _is_file(name: str) -> bool:
    return os.path.isfile(os.path.expanduser(name))


def _is_relative_path(requirement: str) -> bool:
    """Whether pip takes a requirement for a path below its working directory."""
    return re.match(r"\.|[\w.-]+/|[\w.-]+\.(whl|zip|tar\.gz)\b", requirement) is not None
