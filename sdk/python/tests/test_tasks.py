"""Runs, apps and discovery."""

import os

import pytest

import rialto


def test_a_run_reports_its_output_and_exit_code(cluster):
    task = cluster.run("host", ["sh", "-c", "echo $WORD; echo oops >&2; exit 3"], environment={"WORD": "hi"}, cpus=0.5)
    assert {(output.stream, output.data) for output in task.follow()} == {("stdout", b"hi\n"), ("stderr", b"oops\n")}
    assert task.wait() == task.poll() == 3
    assert sorted(task.logs().split()) == ["hi", "oops"]


def test_a_run_can_be_entered_and_killed(cluster):
    task = cluster.run("host", ["sleep", "600"], memory="64m", spec={"container": {"init": True}})
    data = os.urandom(3 << 20)
    echoed = task.exec(["sh", "-c", "cat; echo $X >&2; exit 4"], input=data, environment={"X": "y"})
    assert (echoed.returncode, echoed.stdout == data, echoed.stderr) == (4, True, b"y\n")
    assert task.exec(["true"], input=data).returncode == 0
    assert task.poll() is None
    with pytest.raises(TimeoutError):
        task.wait(0.05)
    with pytest.raises(TimeoutError):
        task.exec(["sleep", "600"], timeout=0.2)
    task.kill()
    assert task.wait() == 128 + 15
    with pytest.raises(rialto.Conflict):
        task.exec(["true"])


def test_a_task_that_exits_with_0_at_its_stop_has_not_succeeded(cluster):
    task = cluster.run("host", ["sh", "-c", "trap 'exit 0' TERM; echo ready; while :; do sleep 0.1; done"])
    next(task.follow())
    task.kill()
    with pytest.raises(rialto.TaskFailed, match="was stopped"):
        task.wait()


def test_a_run_that_cannot_start_says_why(cluster):
    with pytest.raises(rialto.ApiError, match="5000 cores") as raised:
        cluster.run("host", ["true"], cpus=5000)
    assert raised.value.code == "unplaceable"
    with pytest.raises(rialto.Invalid):
        cluster.run("host", ["true"], name="not a name")
    assert cluster.run("host", ["no-such-program"]).wait() == 127


def test_a_long_wait_logs_its_obstacle(cluster, caplog, monkeypatch, until):
    monkeypatch.setattr("rialto._transport._FIRST_POLL_SECONDS", 0.05)
    sick = {"container": {"health": {"test": {"shell": "false"}, "start_period_ms": 600_000}}, "stop_grace_ms": 1}
    app = cluster.deploy("sick", {"web": rialto.service("host", ["sleep", "600"], spec=sick)})
    until(lambda: any(task.state == "running" for task in app.tasks()))

    def is_explained(wait):
        caplog.clear()
        with pytest.raises(TimeoutError):
            wait(timeout=0.5)
        return "to be running: sick.web.1 is running, starting" in caplog.text

    until(lambda: is_explained(app.wait))
    until(lambda: is_explained(cluster.task("sick.web.1").wait_running))
    app.remove()


def test_an_app_is_deployed_discovered_scaled_and_removed(cluster, until):
    web = rialto.service(
        "host", ["sh", "-c", "echo up; exec busybox httpd -f"], ports=[80], spec={"stop_grace_ms": 1, "drain_ms": 0}
    )
    app = cluster.deploy("shop", {"web": web})
    assert [task.task for task in app.wait()] == ["shop.web.1"]
    assert next(app.follow()).data == b"up\n"
    app.scale(2)
    app.wait()
    endpoints = cluster.discover("shop.web")
    assert [(endpoint.task, endpoint.ports) for endpoint in endpoints] == [("shop.web.1", (80,)), ("shop.web.2", (80,))]
    address = cluster.task("shop.web.2").exec(["printenv", "RIALTO_ADDRESS"]).stdout.decode().strip()
    assert endpoints[1].address == address
    app.rollback(app.history()[0]["revision"])
    assert app.services()["web"]["replicas"] == 1
    app.stop()
    assert app.services()["web"]["replicas"] == 0
    app.start("web")
    assert app.services()["web"]["replicas"] == 1
    app.restart()
    app.remove()
    until(lambda: not cluster.discover("shop"))
    with pytest.raises(rialto.NotFound):
        app.services()


def test_a_spare_run_needs_retries_and_is_listed_as_spare(cluster):
    with pytest.raises(ValueError, match="retries"):
        cluster.run("host", ["true"], tier="spare")
    run = cluster.run("host", ["true"], tier="spare", retries=1)
    assert run.wait(60) == 0
    assert run.name in cluster.request("GET", "/v1/tasks")["spare"]
