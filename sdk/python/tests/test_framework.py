"""The framework API."""

import time

import pytest

import rialto
from rialto import NamedTask

SLEEPER = rialto.service("host", ["sleep", "600"], spec={"container": {"init": True}})


def collect(framework, count, accept):
    """Returns the accepted events of `count` tasks by id."""
    found = {}
    for event in framework.events(timeout=90):
        if accept(event):
            found[event.id] = event
        if len(found) == count:
            break
    return found


def test_named_tasks_run_once_and_are_acknowledged(cluster, until):
    with cluster.framework("batch") as framework:
        framework.scale("shell", 0, rialto.service("host"))
        tasks = [
            NamedTask("a", group="shell", command=["sh", "-c", "echo $X; exit 2"], environment={"X": "y"}),
            NamedTask("b", rialto.service("host", ["true"]), labels={"k": "v"}, prefer_machines=["m2"]),
        ]
        assert (framework.launch(tasks), framework.launch(tasks)) == (2, 0)
        ends = collect(framework, 2, lambda event: event.finished)
        assert (ends["a"].cause, ends["a"].exit_code) == ("exited", 2)
        assert (ends["b"].machine, ends["b"].labels) == ("m2", {"k": "v"})
        assert framework.task("a").logs() == "y\n"
        # The loop was left in the body of the last event, so that one is not handled yet.
        until(lambda: len(framework.state().tasks) == 1)
        assert len(collect(framework, 1, lambda event: event.finished)) == 1
        with pytest.raises(rialto.Invalid):
            framework.launch([NamedTask("not an id", group="shell")])
        assert "batch" in cluster.frameworks()
    assert "batch" not in cluster.frameworks()


def test_a_large_launch_is_split_into_batches(cluster):
    with cluster.framework("many") as framework:
        framework.scale("nowhere", 0, rialto.service("host", ["true"], constraints=["node.labels.absent == 1"]))
        assert framework.launch(NamedTask(f"t{number}", group="nowhere") for number in range(1001)) == 1001
        assert framework.state().counts == {"pending": 1001}


def test_a_successor_adopts_the_workers_and_deposes_its_predecessor(cluster):
    first = cluster.framework("workers", failover=3)
    assert first.scale("w", 2, SLEEPER) == ["w-1", "w-2"]
    collect(first, 2, lambda event: event.state == "running")
    assert first.task("w-1").exec(["printenv", "RIALTO_TASK_ID"]).stdout == b"w-1\n"
    # The SDK keeps a framework alive that makes no calls.
    time.sleep(4)
    with cluster.framework("workers") as second:
        assert [task.state for task in second.state().tasks] == ["running", "running"]
        with pytest.raises(rialto.StaleEpoch):
            first.scale("w", 3)
        with pytest.raises(rialto.StaleEpoch):
            list(first.events(timeout=30))
        first.detach()
        assert second.scale("w", 1, remove=["w-1"]) == ["w-2"]
        second.kill("w-2", grace=0.5)
        ends = collect(second, 2, lambda event: event.finished)
        assert {event.cause for event in ends.values()} == {"killed"}
        with pytest.raises(TimeoutError):
            list(second.events(timeout=0.2))
