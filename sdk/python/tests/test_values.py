"""The values of the lock store."""

import json
import socketserver
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from http.server import BaseHTTPRequestHandler

import pytest

import rialto


def test_values_are_written_compared_listed_and_deleted(cluster):
    values = cluster.values()
    assert values.get("jobs/é ?") is None
    revision = values.set("jobs/é ?", "", if_revision=0)
    assert values.get("jobs/é ?") == rialto.Entry("jobs/é ?", "", revision)
    for condition in [{"if_revision": 0}, {"if_value": "other"}]:
        with pytest.raises(rialto.Conflict):
            values.set("jobs/é ?", "1", **condition)
    with pytest.raises(rialto.Conflict):
        values.delete("jobs/é ?", if_revision=0)
    assert [values.delete("jobs/é ?", if_revision=revision), values.delete("jobs/é ?")] == [True, False]

    # These values need two pages.
    keys = [f"large/{number:02}" for number in range(18)]
    for key in keys:
        values.set(key, "x" * 65536)
    assert [entry.key for entry in values.entries("large/")] == keys


def test_no_increment_is_lost(lab, cluster):
    def increment(machine):
        values = rialto.connect(lab.socket(machine)).values()
        while True:
            entry = values.get("counter")
            with suppress(rialto.Conflict):
                return values.set("counter", str(int(entry.value) + 1), if_revision=entry.revision)

    cluster.values().set("counter", "0")
    with ThreadPoolExecutor(3) as threads:
        list(threads.map(increment, ["m1", "m2", "m3"] * 3))
    assert cluster.values().get("counter").value == "9"


def test_a_former_leader_cannot_write(cluster):
    values, election = cluster.values(), cluster.election("ticker")
    with election.campaign("first") as old:
        values.set("tick", "1", lock="ticker", token=old)
    with election.campaign("second") as new:
        with pytest.raises(rialto.LockLost):
            values.set("tick", "2", lock="ticker", token=old)
        with pytest.raises(rialto.LockLost):
            values.delete("tick", lock="ticker", token=old)
        values.set("tick", "3", lock="ticker", token=new, if_value="1")


class FakePeer(BaseHTTPRequestHandler):
    """Refuses each write with its server's `code`. Without one, it closes the connection."""

    def do_GET(self):
        self.respond(200, {"protocol": 6})

    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        self.server.writes.append(self.server.code)
        if self.server.code:
            self.respond(500, {"code": self.server.code, "message": "refused"})

    def respond(self, status, fields):
        body = json.dumps(fields).encode()
        self.wfile.write(
            b"HTTP/1.1 %d X\r\nConnection: close\r\nContent-Length: %d\r\n\r\n" % (status, len(body)) + body
        )


@pytest.mark.parametrize("codes", [["timed_out"], [None], ["busy", None], ["unreachable", "timed_out"]])
def test_a_write_with_an_unknown_outcome_says_so_and_is_not_repeated(codes, tmp_path_factory):
    # The path of a socket must be short.
    directory = tmp_path_factory.mktemp("s")
    writes, sockets = [], []
    with ExitStack() as stack:
        for number, code in enumerate([*codes, "invalid"]):
            sockets.append(str(directory / f"{number}.sock"))
            server = stack.enter_context(socketserver.UnixStreamServer(sockets[-1], FakePeer))
            server.code, server.writes = code, writes
            threading.Thread(target=server.serve_forever, args=[0.01]).start()
            stack.callback(server.shutdown)
        with pytest.raises(rialto.OutcomeUnknown):
            rialto.connect(sockets).values().set("key", "1")
    assert writes == codes
