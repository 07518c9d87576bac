"""The first process of a task of `rialto run --pip`. It installs the packages, and then becomes the task's command."""

import importlib
import os
import signal
import sys

_TIMEOUT_SECONDS = 3600


def main(cache: str, requirements: str, command: list[str]) -> None:
    # The CLI mounts the installer of the SDK beside this file.
    install = importlib.import_module("rialto_install").install
    try:
        install(cache, ["-r", requirements], {}, {}, _TIMEOUT_SECONDS, 0)
    except RuntimeError as error:
        sys.stderr.write(f"rialto: cannot install {requirements}: {error}\n")
        sys.exit(125)

    # The command would inherit the signals that Python ignores.
    for number in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(number, signal.SIG_DFL)
    try:
        os.execvp(command[0], command)
    except OSError as error:
        sys.stderr.write(f"rialto: cannot run {command[0]}: {error.strerror}\n")
        sys.exit(127 if isinstance(error, FileNotFoundError) else 126)


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], sys.argv[3:])
