"""Locks and elections."""

import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

import rialto


def test_a_lock_excludes_others_and_its_tokens_increase(lab):
    tokens, holders = [], []

    def work(machine):
        with rialto.connect(lab.socket(machine)).lock("a/b c") as token:
            holders.append(machine)
            time.sleep(0.05)
            tokens.append(token)
            assert holders == [machine]
            holders.clear()

    with ThreadPoolExecutor(6) as threads:
        list(threads.map(work, ["m1", "m2", "m3"] * 2))
    assert tokens == sorted(set(tokens))


def test_a_held_lock_refuses_those_who_do_not_wait(lab, cluster):
    with cluster.lock("nightly"):
        for timeout in (0, 0.1):
            with pytest.raises(rialto.LockHeld):
                cluster.lock("nightly", timeout=timeout).acquire()
        with pytest.raises(subprocess.CalledProcessError, match="status 124"):
            lab.cli("lock", "--no-wait", "nightly", "--", "true")
    with cluster.lock("nightly", timeout=0) as token:
        assert token > 0


def test_a_holder_learns_that_its_lock_was_broken(cluster):
    called = threading.Event()
    lock = cluster.lock("fragile", ttl=4, on_lost=called.set)
    with pytest.raises(rialto.LockLost), lock:
        cluster.request("DELETE", "/v1/locks/queues/fragile")
        assert called.wait(30)
    assert lock.lost.is_set()
    assert not lock.held


def test_candidates_lead_in_turn(cluster):
    election = cluster.election("primary")
    leaders = election.observe()
    assert next(leaders) is None
    second = election.campaign("second")
    with ThreadPoolExecutor(1) as threads:
        with election.campaign("first") as token:
            elected = threads.submit(second.acquire)
            assert next(leaders) == election.leader() == rialto.Leader("first", token)
        assert next(filter(None, leaders)) == rialto.Leader("second", elected.result())
    second.release()
    assert next(leaders) is None
