"""`executor(pip=...)`, with the real pip and an index that the tests serve."""

import base64
import http.server
import importlib
import json
import os
import secrets
import socket
import socketserver
import subprocess
import sys
import threading
import urllib.parse
import zipfile
from pathlib import Path

import cloudpickle
import pytest

import rialto
from rialto.executor import _install, _requirements

cloudpickle.register_pickle_by_value(sys.modules[__name__])

# The index has no route to the task network.
ON_HOST_NETWORK = {"spec": {"network_mode": "host"}}
ON_M1 = {"constraints": ["node.hostname == m1"], **ON_HOST_NETWORK}


def build_wheel(directory, name, *, requires=(), ballast=0):
    """Writes a wheel whose module `name` has the constant `NAME`."""
    path, info = directory / f"{name}-1.0-py3-none-any.whl", f"{name}-1.0.dist-info"
    metadata = [f"Metadata-Version: 2.1\nName: {name}\nVersion: 1.0\n", *(f"Requires-Dist: {r}\n" for r in requires)]
    with zipfile.ZipFile(path, "w") as wheel:
        wheel.writestr(f"{name}.py", f"NAME = {name!r}\n")
        wheel.writestr(f"{name}.bin", os.urandom(ballast))
        wheel.writestr(f"{info}/METADATA", "".join(metadata))
        wheel.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        wheel.writestr(f"{info}/RECORD", "")
    return path


class Index(socketserver.ThreadingTCPServer):
    """A package index that needs a password. It counts downloads, and holds them back while `gate` is clear."""

    daemon_threads = True

    def __init__(self, address, directory):
        super().__init__((address, 0), IndexHandler)
        self.directory, self.downloads, self.gate = directory, [], threading.Event()
        self.host = f"{address}:{self.server_address[1]}"
        self.gate.set()
        self.damages_first = False

    def add(self, **options):
        name = f"package{secrets.token_hex(4)}"
        build_wheel(self.directory, name, **options)
        return name

    def handle_error(self, *_):
        """Ignores the connections of workers that were killed."""


class IndexHandler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        name = self.path.strip("/").rpartition("/")[2]
        if self.headers["Authorization"] != "Basic " + base64.b64encode(b"ada:hunter2").decode():
            return self.send_error(401)
        if name.endswith(".whl"):
            self.server.downloads.append(name.partition("-")[0])
            self.server.gate.wait()
            body = (self.server.directory / name).read_bytes()
            if self.server.damages_first and len(self.server.downloads) == 1:
                body = b"no wheel"
        else:
            links = (f'<a href="/{one.name}">{one.name}</a>' for one in self.server.directory.glob(f"{name}-*.whl"))
            body = f"<!DOCTYPE html>{''.join(links)}".encode()
        self.send_response(200)
        self.send_header("Content-Type", "application/zip" if name.endswith(".whl") else "text/html")
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


@pytest.fixture
def index(lab, tmp_path, monkeypatch):
    """An index that only this computer's `pip.conf` names."""
    with socket.socket(type=socket.SOCK_DGRAM) as probe:
        probe.connect((urllib.parse.urlsplit(lab.url("m1")).hostname, 1))
        address = probe.getsockname()[0]
    with Index(address, tmp_path) as server:
        settings = f"index-url = http://ada:hunter2@{server.host}/simple\ntrusted-host = {server.host}\n"
        (tmp_path / "pip.conf").write_text(f"[global]\n{settings}")
        monkeypatch.setenv("PIP_CONFIG_FILE", str(tmp_path / "pip.conf"))
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.gate.set()
        server.shutdown()


def name_in(module):
    return importlib.import_module(module).NAME


def name_in_child(module):
    return subprocess.check_output([sys.executable, "-c", f"import {module}; print({module}.NAME)"], text=True).strip()


def test_workers_share_one_installation_that_survives_a_kill(cluster, lab, index, until):
    dependency = index.add()
    package = index.add(requires=[dependency])
    index.gate.clear()
    with cluster.executor(pip=[package], min_workers=2, max_workers=2, **ON_M1) as pool:
        result = pool.submit(name_in, dependency)
        until(lambda: index.downloads and [task.state for task in cluster.tasks(pool.name)] == ["running"] * 2)
        assert "hunter2" not in lab.cli("framework", "inspect", pool.name)
        pool.terminate()
        assert result.cancelled()
    until(lambda: all(task.state not in ("running", "stopping") for task in cluster.tasks() if task.app == pool.name))
    index.gate.set()
    with cluster.executor(
        pip=[package], min_workers=2, max_workers=2, initializer=name_in, initargs=[package], **ON_M1
    ) as pool:
        assert pool.submit(name_in_child, dependency).result() == dependency
        until(lambda: pool.workers == 2)
        home = pool.submit(lambda: os.listdir(Path(importlib.import_module(package).__file__).parents[1])).result()
        assert sorted(home) == ["lock", "packages"]
    assert index.downloads.count(dependency) == 1

    index.downloads.clear()
    with cluster.executor(pip=[package], **ON_M1) as pool:
        assert pool.submit(name_in, package).result() == package
    assert not index.downloads
    # The cache does not tie workers to its machine.
    with cluster.executor(pip=[package], constraints=["node.hostname == m2"], **ON_HOST_NETWORK) as pool:
        assert pool.submit(name_in, package).result() == package
    assert index.downloads == [package, dependency]


def test_a_failed_installation_waits_for_the_other_workers(cluster, index, until):
    package = index.add()
    index.damages_first = True
    index.gate.clear()
    with cluster.executor(pip=[package], min_workers=2, max_workers=2, **ON_M1) as pool:
        until(lambda: len(pool._links) == 2)
        index.gate.set()
        assert pool.submit(name_in, package).result() == package
    assert index.downloads == [package, package]


def test_the_content_of_a_requirements_file_identifies_an_installation(tmp_path):
    path = tmp_path / "requirements.txt"
    path.write_text("one")
    for arguments in (["-r", str(path)], [f"-c{path}"], ["two", f"--requirement={path}"]):
        assert _install.listed(arguments) == [b"one"]
    assert _install.listed([str(path), "-r", "https://example.com/requirements.txt"]) == []


def test_a_failed_installation_breaks_the_pool_with_the_reason(cluster, index):
    with cluster.executor(pip=["absent"], **ON_M1) as pool, pytest.raises(rialto.BrokenPool) as failure:
        pool.submit(int).result()
    assert "No matching distribution found for absent" in str(failure.value) and "hunter2" not in str(failure.value)
    index.gate.clear()
    pool = cluster.executor(pip=[index.add()], pip_timeout=0.5, **ON_M1)
    with pool, pytest.raises(rialto.BrokenPool, match="pip_timeout"):
        pool.submit(int).result()


def test_a_cache_belongs_to_its_namespace_and_gives_way_to_the_limit(cluster, lab, tmp_path, until):
    options = {
        "pip": ["--no-index", build_wheel(tmp_path, "local", ballast=4 << 20)],
        "constraints": ON_M1["constraints"],
    }

    def leave_mark():
        """Returns whether the cache had the mark already."""
        mark = Path(importlib.import_module("local").__file__).with_name("mark")
        existed = mark.exists()
        mark.touch()
        return existed

    def is_cached(connection):
        with connection.executor(**options) as pool:
            return pool.submit(leave_mark).result()

    def used():
        rows = json.loads(lab.cli("-o", "json", "--namespace", "cached", "usage"))["namespaces"]
        return rows[0]["used"].get("disk_bytes", 0)

    lab.cli("namespace", "create", "cached", "--allow", "image=host", "--limit", "disk=100m")
    with rialto.connect(lab.socket("m1"), namespace="cached") as team:
        assert [is_cached(cluster), is_cached(team), is_cached(team)] == [False, False, True]
    until(lambda: used() > 4 << 20)
    lab.cli("namespace", "set", "cached", "--limit", "disk=2m")
    until(lambda: used() < 1 << 20)


def test_the_key_depends_on_the_requirements_and_their_source(monkeypatch, tmp_path):
    monkeypatch.setattr(_requirements, "_local_settings", lambda: {"PIP_INDEX_URL": "https://a:1@one.example"})

    def key(pip, **environment):
        return _requirements.read(pip, environment).key

    assert key(["a", "b"]) == key(["b", "a"]) == key(["a", "b"], PIP_INDEX_URL="https://a:2@one.example")
    wheel = build_wheel(tmp_path, "a")
    keys = [key(["a"]), key(["a==2"]), key(["a"], PIP_INDEX_URL="https://two.example"), key([wheel])]
    assert len({*keys, key([build_wheel(tmp_path, "a", ballast=1)])}) == 5
    assert _requirements.read(["-i https://two.example", "a"], {}).variables == {}
    assert _requirements.read([], {}) is None
    with pytest.raises(TypeError):
        _requirements.read("numpy", {})
