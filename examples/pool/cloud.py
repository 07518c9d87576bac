#!/usr/bin/env python3
"""A stand-in for a cloud, whose machines are Rialto peers in network namespaces on one bridge. It needs root.

It serves one JSON request per connection on DIR/api/api.sock, to callers that know the key in DIR/key.
When it is stopped, it deletes all its machines.
"""

import argparse
import contextlib
import hmac
import ipaddress
import json
import os
import re
import secrets
import shutil
import signal
import socketserver
import subprocess
import sys
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

REQUEST_BYTES_MAX = 64 << 10
REQUEST_SECONDS_MAX = 10
STOP_SECONDS_MAX = 15
NAME = re.compile(r"[a-z0-9][a-z0-9-]{0,62}")


@dataclass
class Machine:
    tag: str
    address: ipaddress.IPv4Address
    peer: "subprocess.Popen[bytes] | None" = None


def ip(*arguments: str) -> str:
    done = subprocess.run(["ip", *arguments], capture_output=True, text=True, check=False)
    if done.returncode:
        raise OSError(f"ip {' '.join(arguments)}: {done.stderr.strip()}")
    return done.stdout


class Cloud:
    def __init__(self, options: argparse.Namespace) -> None:
        self.options = options
        self.machines: dict[str, Machine] = {}
        self.at_bridge = ["-n", options.bridge_netns] if options.bridge_netns else []

    def create(self, tag: str, name: str, flags: list[str], join: str, deadline: float) -> None:
        if not NAME.fullmatch(name) or name in self.machines:
            raise ValueError(f"the name {name!r} is invalid or taken")
        if time.time() > deadline:
            raise ValueError("the request has expired")
        first, taken = self.options.first, {machine.address for machine in self.machines.values()}
        address = next((one for one in first.network.hosts() if one >= first.ip and one not in taken), None)
        if address is None:
            raise ValueError("no address is free")
        # From here on the machine is listed, so the pool deletes it even if a step fails.
        machine = self.machines[name] = Machine(tag, address)
        netns, port, folder = self.options.prefix + name, port_of(machine), self.options.dir / "machines" / name
        folder.mkdir(parents=True)
        (folder / "rialtod.toml").touch()
        ip("netns", "add", netns)
        ip(*self.at_bridge, "link", "add", port, "type", "veth", "peer", "name", "eth0", "netns", netns)
        ip(*self.at_bridge, "link", "set", port, "master", self.options.bridge, "up")
        ip("-n", netns, "address", "add", f"{address}/{first.network.prefixlen}", "dev", "eth0")
        for link in ("lo", "eth0"):
            ip("-n", netns, "link", "set", link, "up")
        # `ip netns exec` would hide the cgroups.
        command = ["nsenter", f"--net=/run/netns/{netns}", "unshare", "--mount", "--uts", self.options.rialtod]
        command += [f"--name={name}", f"--listen={address}:7400", f"--advertise={address}"]
        command += [f"--data={folder}/data", f"--socket={folder}/rialto.sock", f"--config={folder}/rialtod.toml"]
        environment = {"PATH": os.environ["PATH"], "RIALTO_JOIN": join, "RIALTO_STOP_TASKS": "true"}
        with (folder / "rialtod.log").open("wb") as log:
            machine.peer = subprocess.Popen(
                [*command, *flags, *self.options.flags],
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        print(f"created {name} at {address}", flush=True)

    def names(self, tag: str) -> list[str]:
        return [name for name, machine in self.machines.items() if machine.tag == tag]

    def delete(self, tag: str, name: str) -> None:
        if name not in self.names(tag):
            return
        machine, netns = self.machines[name], self.options.prefix + name
        if machine.peer:
            # The peer stops its tasks and removes their cgroups.
            machine.peer.terminate()
            with contextlib.suppress(subprocess.TimeoutExpired):
                machine.peer.wait(STOP_SECONDS_MAX)
        if Path("/run/netns", netns).exists():
            for pid in ip("netns", "pids", netns).split():
                with contextlib.suppress(ProcessLookupError):
                    os.kill(int(pid), signal.SIGKILL)
            with contextlib.suppress(OSError):
                ip(*self.at_bridge, "link", "delete", port_of(machine))
            ip("netns", "delete", netns)
        if machine.peer:
            machine.peer.wait()
        shutil.rmtree(self.options.dir / "machines" / name, ignore_errors=True)
        del self.machines[name]
        print(f"deleted {name}", flush=True)


def port_of(machine: Machine) -> str:
    return f"pool{int(machine.address):08x}"


def serve(cloud: Cloud, path: Path, key: str) -> None:
    methods: dict[str, Any] = {"create": cloud.create, "list": cloud.names, "delete": cloud.delete}

    class Handler(socketserver.StreamRequestHandler):
        timeout = REQUEST_SECONDS_MAX

        def handle(self) -> None:
            try:
                request = json.loads(self.rfile.readline(REQUEST_BYTES_MAX))
                if not hmac.compare_digest(request.pop("key").encode(), key.encode()):
                    raise ValueError("the cloud refused the key")
                response = {"result": methods[request.pop("method")](**request)}
            except (AttributeError, KeyError, OSError, TypeError, ValueError) as error:
                response = {"error": str(error)}
            with contextlib.suppress(OSError):
                self.wfile.write(json.dumps(response).encode() + b"\n")

    path.unlink(missing_ok=True)
    with socketserver.UnixStreamServer(str(path), Handler, bind_and_activate=False) as server:
        server.request_queue_size = 64
        server.server_bind()
        server.server_activate()
        server.serve_forever()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--dir", type=Path, required=True, help="the directory of the key, the socket and the machines")
    parser.add_argument("--bridge", required=True, help="the bridge to which the machines are linked")
    parser.add_argument("--bridge-netns", help="the network namespace of the bridge")
    parser.add_argument("--first", type=ipaddress.IPv4Interface, required=True, help="the first address, as IP/PREFIX")
    parser.add_argument("--prefix", default="rialto-pool-", help="the start of the names of network namespaces")
    parser.add_argument("--rialtod", default="rialtod", help="the program of the peers")
    parser.add_argument("flags", nargs="*", help="further flags of the peers, after --")
    options = parser.parse_args()
    (options.dir / "api").mkdir(parents=True, exist_ok=True)
    key = options.dir / "key"
    if not key.exists():
        key.touch(0o600)
        key.write_text(secrets.token_hex())
    cloud = Cloud(options)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    try:
        with contextlib.suppress(KeyboardInterrupt):
            serve(cloud, options.dir / "api/api.sock", key.read_text().strip())
    finally:
        for name, machine in list(cloud.machines.items()):
            cloud.delete(machine.tag, name)


if __name__ == "__main__":
    main()
