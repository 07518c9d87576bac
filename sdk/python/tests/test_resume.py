"""Calls that outlive their exec sessions. These tests use a mock of a peer, and need no cluster."""

import os
import random
import re
import signal
import sys
import time
from pathlib import Path

import cloudpickle
import pytest

import rialto
from mock_peer import processes
from rialto.executor import _channel, _holder

cloudpickle.register_pickle_by_value(sys.modules[__name__])


def gated(directory, then):
    """Notes its start, waits for the file `go`, and notes that `then` has returned."""
    with open(directory / "began", "a") as starts:
        starts.write("x")
    while not (directory / "go").exists():
        time.sleep(0.01)
    result = then()
    (directory / "ended").touch()
    return result


@pytest.fixture
def begin(tmp_path, until):
    def submit(pool, then):
        call = pool.submit(gated, tmp_path, then)
        until((tmp_path / "began").exists)
        return call

    return submit


def test_a_call_ends_while_the_peer_is_away_and_runs_once(peer, begin, tmp_path, until, capsys):
    data = os.urandom(3 * _holder.WINDOW_BYTES)
    with peer.executor() as pool:
        process = pool.submit(os.getpid).result()
        call = begin(pool, lambda: print("meanwhile") or data)

        peer.stop()
        (tmp_path / "go").touch()
        until((tmp_path / "ended").exists)
        peer.start()

        assert call.result(timeout=60) == data
        assert pool.submit(os.getpid).result() == process
    assert (tmp_path / "began").read_text() == "x"
    assert capsys.readouterr().err == "meanwhile\n"


def test_a_peer_that_is_shutting_down_can_accept_a_session_or_a_stream(peer):
    peer.stream_headers = b"Connection: close\r\n"
    with peer.executor() as pool:
        assert pool.submit(abs, -1).result(timeout=60) == 1


def test_sessions_that_break_at_any_byte_lose_and_repeat_nothing(peer, tmp_path, capsys):
    chance = random.Random(1)
    # The first sessions break at each step of the worker's start.
    early = iter(range(0, 40_000, 6_000))
    peer.session_budget = lambda: next(early, None) or chance.randrange(3 << 20)

    def echo(number, data):
        with open(tmp_path / "calls", "a") as calls:
            print(number, file=calls)
        print(number)
        return data

    blobs = [chance.randbytes(chance.choice([0, 10, 100_000])) for _ in range(200)] + [chance.randbytes(10 << 20)]
    with peer.executor() as pool:
        assert list(pool.map(echo, range(len(blobs)), blobs, timeout=120)) == blobs

    numbers = "".join(f"{number}\n" for number in range(len(blobs)))
    assert (tmp_path / "calls").read_text() == numbers
    assert capsys.readouterr().err == numbers
    assert peer.sessions > 15


def test_a_call_that_prints_keeps_running_with_bounded_buffers(peer, begin, tmp_path, until, capsys):
    printed = 10 * _holder.WINDOW_BYTES
    with peer.executor() as pool:
        call = begin(pool, lambda: sum(os.write(1, b"#" * 4096) for _ in range(printed // 4096)))

        peer.stop()
        (tmp_path / "go").touch()
        until((tmp_path / "ended").exists)
        peer.start()

        assert call.result(timeout=60) == printed
    output = capsys.readouterr().err
    dropped = sum(map(int, re.findall(r"dropped (\d+) bytes of output", output)))
    assert output.count("#") < 2 * _holder.WINDOW_BYTES
    assert output.count("#") + dropped == printed


def test_a_crash_while_the_peer_is_away_is_reported(peer, begin, tmp_path, until):
    with peer.executor() as pool:
        process, holder = pool.submit(lambda: (os.getpid(), os.getppid())).result()
        call = begin(pool, lambda: os._exit(9))

        peer.stop()
        (tmp_path / "go").touch()
        until(lambda: not Path(f"/proc/{process}").exists())
        peer.start()

        with pytest.raises(rialto.WorkerLost, match="exit code 9"):
            call.result(timeout=60)
        assert pool.submit(abs, -1).result() == 1
        until(lambda: holder not in processes(*peer.workers.values()))


def test_a_call_ends_with_its_holder(peer, begin, until):
    with peer.executor() as pool:
        process, holder = pool.submit(lambda: (os.getpid(), os.getppid())).result()
        call = begin(pool, int)

        os.kill(holder, signal.SIGKILL)

        with pytest.raises(rialto.WorkerLost, match="was killed"):
            call.result(timeout=60)
        until(lambda: process not in processes(*peer.workers.values()))


def test_a_worker_that_is_being_stopped_still_delivers(peer, begin, tmp_path, until):
    with peer.executor() as pool:
        call = begin(pool, lambda: 42)
        peer.emit(*next(iter(peer.workers.items())), "stopping")
        until(lambda: pool.workers == 0)

        peer.stop()
        peer.start()
        (tmp_path / "go").touch()

        assert call.result(timeout=60) == 42


def test_the_loss_of_a_machine_ends_the_wait_for_a_session(peer, begin, until):
    with peer.executor() as pool:
        call = begin(pool, int)
        peer.is_reachable.clear()
        peer.stop()
        peer.start()
        until(lambda: peer.sessions == 2)

        peer.end(*peer.workers, "machine_lost")

        with pytest.raises(rialto.WorkerLost, match="machine lost"):
            call.result(timeout=20)


def test_a_worker_that_stays_out_of_reach_is_given_up(peer, begin, monkeypatch):
    monkeypatch.setattr(_channel, "_RESUME_SECONDS_MIN", 0)
    with peer.executor(timeout=2) as pool:
        call = begin(pool, int)

        peer.session_budget = lambda: 0
        peer.stop()
        peer.start()

        with pytest.raises(rialto.WorkerLost, match="lost the connection"):
            call.result(timeout=60)
