"""A provider for `rialto pool`. It turns one request into one call of the API of cloud.py.

A provider for a real cloud has the same three branches, with that cloud's API.
"""

import json
import socket
import sys
from pathlib import Path
from typing import Any

SOCKET = "/cloud/api.sock"
KEY = Path("/run/secrets/cloud-key")


def call(method: str, **arguments: Any) -> Any:
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(SOCKET)
        connection.sendall(json.dumps({"key": KEY.read_text().strip(), "method": method, **arguments}).encode() + b"\n")
        response = json.loads(connection.makefile().readline())
    if "error" in response:
        sys.exit(response["error"])
    return response["result"]


def main() -> None:
    request = json.load(sys.stdin)
    # The tag keeps the machines of other pools and clusters out of the list.
    tag = f"{request['cluster']}/{request['pool']}"
    if request["action"] == "create":
        resources, labels = request["shape"]["resources"], request["shape"]["labels"]
        flags = [f"--cpus={resources['cpu_millis'] / 1000}", f"--memory={resources['memory_bytes']}"]
        flags += [f"--label={key}={value}" for key, value in labels.items()]
        call(
            "create",
            tag=tag,
            name=request["machine"],
            flags=flags,
            join=request["invitation"],
            deadline=request["deadline_ms"] / 1000,
        )
    elif request["action"] == "list":
        print(json.dumps({"machines": call("list", tag=tag)}))
    elif request["action"] == "delete":
        call("delete", tag=tag, name=request["machine"])
    else:
        sys.exit(f"unknown action {request['action']}")


if __name__ == "__main__":
    main()
