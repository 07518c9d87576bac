"""Fixtures for the cluster that `chaos/tests/lab/lab_python.rs` provides: three peers, seen from a fourth machine."""

import json
import os
import socket
import subprocess
import time

import pytest

import rialto
from mock_peer import MockPeer


class Lab:
    """The machines `m1` to `m3`, and their faults."""

    def __init__(self, description):
        self._description = description
        self.connect_string = description["connect_string"]

    def socket(self, machine):
        return self._description["machines"][machine]["socket"]

    def url(self, machine):
        return f"https://{self._description['machines'][machine]['address']}:7443"

    def cli(self, *arguments):
        command = [self._description["cli"], *arguments]
        environment = {**os.environ, "RIALTO_SOCKET": self.socket("m1")}
        return subprocess.run(command, env=environment, capture_output=True, text=True, check=True).stdout

    def inject(self, action, machine):
        """Runs `kill-peer`, `start-peer` or `power-off`."""
        with socket.socket(socket.AF_UNIX) as control:
            control.connect(self._description["faults"])
            control.sendall(f"{action} {machine}\n".encode())
            assert control.recv(16) == b"done\n"


def pytest_collection_modifyitems(items):
    # Those tests leave a machine off.
    items.sort(key=lambda item: item.path.name == "test_failover.py")


@pytest.fixture(scope="session")
def lab():
    if "RIALTO_TEST_LAB" not in os.environ:
        pytest.skip("needs a cluster: cargo test --workspace --test lab lab_python")
    return Lab(json.loads(os.environ["RIALTO_TEST_LAB"]))


@pytest.fixture(scope="session")
def cluster(lab):
    """A deployer's connection over TLS."""
    with rialto.connect(context=lab.connect_string) as cluster:
        yield cluster


@pytest.fixture
def peer():
    """A mock of a peer, for the tests that need no cluster."""
    with MockPeer() as peer:
        yield peer


@pytest.fixture(autouse=True)
def _no_settings(monkeypatch, tmp_path):
    """Hides the user's settings, so that no test can reach the user's cluster."""
    for name in ["RIALTO_CONTEXT", "RIALTO_API", "RIALTO_API_TOKEN", "RIALTO_NAMESPACE", "RIALTO_CA_CERT"]:
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("RIALTO_SOCKET", str(tmp_path / "absent.sock"))
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))


@pytest.fixture
def until():
    def wait(condition):
        deadline = time.monotonic() + 90
        while not (value := condition()):
            assert time.monotonic() < deadline, "the condition did not hold in time"
            time.sleep(0.05)
        return value

    return wait
