"""The loss of the peer that a program talks to, and of a machine that runs its tasks."""

import os
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import takewhile

import pytest

import rialto


def serving(cluster):
    return cluster.request("GET", "/v1/version")["machine"]


def test_a_call_waits_for_its_only_peer_to_restart(lab):
    cluster = rialto.connect(lab.socket("m3"))
    lab.inject("kill-peer", "m3")
    with ThreadPoolExecutor(1) as threads:
        machine = threads.submit(serving, cluster)
        lab.inject("start-peer", "m3")
        assert machine.result() == "m3"


@pytest.mark.parametrize("restarted", ["m2", "m3"], ids=["worker", "client"])
def test_a_running_call_survives_the_restart_of_a_peer(lab, until, restarted):
    cluster = rialto.connect(lab.socket("m3"))
    with cluster.executor(max_workers=1, retries=0, constraints=["node.hostname == m2"]) as pool:
        worker, process = pool.submit(lambda: (os.environ["RIALTO_TASK"], os.getpid())).result()
        call = pool.submit(os.system, "touch /tmp/began; until [ -e /tmp/end ]; do sleep 0.1; done")
        until(lambda: cluster.task(worker).exec(["test", "-e", "/tmp/began"]).returncode == 0)

        lab.inject("kill-peer", restarted)
        lab.inject("start-peer", restarted)

        def release():
            with suppress(rialto.RialtoError):
                return cluster.task(worker).exec(["touch", "/tmp/end"]).returncode == 0

        until(release)
        assert call.result(timeout=90) == 0
        assert pool.submit(os.getpid).result() == process


def test_everything_continues_when_the_peers_machine_fails(lab, until):
    until(lambda: len(rialto.connect(lab.socket("m1")).request("GET", "/v1/locks")["voters"]) == 3)
    cluster = rialto.connect(context=lab.connect_string)
    victim = serving(cluster)
    there, elsewhere = [f"node.hostname == {victim}"], [f"node.hostname != {victim}"]
    script = "i=0; while :; do echo $((i+=1)); sleep 0.05; done"
    with (
        cluster.lock("kept", ttl=30) as token,
        cluster.run("host", ["sh", "-c", script], constraints=elsewhere, spec={"stop_grace_ms": 1}) as counter,
        cluster.framework("watcher") as framework,
        # Each machine has room for one worker.
        cluster.executor(cpus=2.1, min_workers=3, max_workers=3) as pool,
        ThreadPoolExecutor(2) as threads,
    ):
        doomed = cluster.run("host", ["sleep", "600"], constraints=there, spec={"lost_after_ms": 1000})
        framework.scale("w", 1, rialto.service("host", ["sleep", "600"], constraints=there))
        events, output = framework.events(timeout=120), counter.follow()
        next(event for event in events if event.state == "running")
        text = next(output).data
        doomed.wait_running()
        until(lambda: pool.workers == 3)
        # A call on the victim never returns, so it must run again elsewhere.
        calls = [
            pool.submit(lambda n: time.sleep(600 if os.environ["RIALTO_MACHINE"] == victim else 0.1) or n, n)
            for n in range(30)
        ]
        until(lambda: sum(call.running() for call in calls) >= 3)

        lab.inject("power-off", victim)
        end = threads.submit(next, (event for event in events if event.finished))
        since = time.time() * 1000
        later = threads.submit(
            lambda: [piece.data for piece in takewhile(lambda piece: piece.at < since + 500, output)]
        )
        assert [call.result(timeout=120) for call in calls] == list(range(30))
        assert (end.result().state, end.result().cause) == ("lost", "machine_lost")
        numbers = [int(word) for word in (text + b"".join(later.result())).split()]
        assert numbers == list(range(1, len(numbers) + 1))
        with pytest.raises(rialto.TaskLost):
            doomed.wait()
        assert cluster.election("kept").leader().token == token
        assert serving(cluster) != victim
