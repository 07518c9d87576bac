"""Handles for apps, and the discovery of their tasks."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Literal

from . import _records, errors
from ._transport import Deadline, Request, Transport, path
from .changes import Change, ChangeResult, require_success, wait_for_result
from .logs import Output, read_output, read_text
from .tasks import TaskStatus, describe, new_change


@dataclass(frozen=True)
class Endpoint:
    """A healthy task of a service. `ports` are the container's, and are reachable at `address`."""

    task: str
    machine: str
    address: str
    ports: tuple[int, ...]


def list_tasks(transport: Transport, name: str | None) -> list[TaskStatus]:
    """Returns the tasks of an app or of `APP.SERVICE`, or all tasks."""
    app, _, service = (name or "").partition(".")
    rows = transport.get(path("tasks"), app=app or None, service=service or None)["tasks"]
    return [_records.parse(TaskStatus, row) for row in rows]


def discover(transport: Transport, name: str) -> list[Endpoint]:
    """Returns the healthy tasks of an app or of `APP.SERVICE`."""
    return [
        Endpoint(task.task, task.machine, task.address, tuple(port["container"] for port in task.ports))
        for task in list_tasks(transport, name)
        # A running task with a reason is on a machine that does not respond.
        if task.state == "running" and not task.reason and not task.lost and task.health in (None, "healthy")
        if task.machine and task.address
    ]


def _definition(service: Mapping[str, Any]) -> dict[str, Any]:
    """Returns a service without what a restart, the autoscaler or `resources: auto` changes."""
    service = copy.deepcopy(service)
    service.get("metadata", {}).get("options", {}).get("resources", {}).pop("applied", None)

    is_sidecar = service.get("container", {}).get("network", {}).get("sidecar")
    follows_load = service.get("autoscale") or is_sidecar
    replicas = service.get("replicas")
    return {**service, "restarts": None, "replicas": bool(replicas) if follows_load else replicas}


class App:
    """A deployed app. Its changes return once the cluster has stored them; `wait` waits for their effect.

    `change` is the change from the latest call on this handle, or `None` if that call has changed nothing.
    """

    def __init__(self, transport: Transport, name: str) -> None:
        self._transport = transport
        self.name = name
        self.change: Change | None = None
        # Whether `wait` has yet to report the result of the latest call.
        self._is_unreported = False
        # The services that the latest call has asked for, if it has changed nothing.
        self._wanted: dict[str, dict[str, Any]] = {}

    def __repr__(self) -> str:
        return f"<App {self.name}>"

    def services(self) -> dict[str, dict[str, Any]]:
        """Returns the services in the form that `Cluster.deploy` takes."""
        return dict(self._transport.get(path("apps", self.name))["spec"]["services"])

    def tasks(self) -> list[TaskStatus]:
        """Returns the live, pending and recently finished tasks."""
        return list_tasks(self._transport, self.name)

    def wait(
        self,
        until: Literal["running", "finished", "succeeded"] = "running",
        *,
        service: str | None = None,
        timeout: float | None = None,
    ) -> list[TaskStatus]:
        """Waits until the latest revision runs and is healthy, or until the jobs have finished. Returns the tasks.

        After a change through this handle, it raises `ChangeFailed` unless that change succeeds. A wait for `finished`
        still returns the tasks of a job that has failed or was cancelled. One for `succeeded` raises an error instead.
        """

        def why() -> str | None:
            tasks = list_tasks(self._transport, f"{self.name}.{service or ''}")
            # Each slot counts with its latest attempt.
            latest = {task.task: task for task in sorted(tasks, key=lambda task: task.attempt)}.values()
            late = (task for task in latest if task.state != "running" or task.health not in (None, "healthy"))
            return next((describe(task) for task in late if task.exit_code != 0 and task.state != "stopped"), None)

        target = path("apps", self.name, "wait")
        what = f"{self.name} to {'have' if until == 'succeeded' else 'be'} {until}"
        deadline = Deadline(timeout)
        if self._is_unreported:
            result = self._wait_for_result(service, timeout, what, why)
            self._is_unreported = service is not None
            if result and not (until == "finished" and result.state == "failed"):
                require_success(result)

        left = None if timeout is None else round(deadline.left(), 3)
        response = self._transport.wait(target, left, what, why, until=until, service=service)
        return [_records.parse(TaskStatus, row) for row in response["tasks"]]

    def scale(self, replicas: int, service: str | None = None) -> None:
        """Sets the number of tasks of one service, or of all."""
        self._change("scale", replicas=replicas, service=service)
        for name, wanted in self._wanted.items():
            if service in (None, name):
                wanted["replicas"] = replicas

    def restart(self, service: str | None = None) -> None:
        """Restarts the tasks of one service, or of all, as a rollout."""
        self._command("restart", service)

    def stop(self, service: str | None = None) -> None:
        """Stops the tasks of one service, or of all. The app stays deployed."""
        self._command("stop", service)
        self._is_unreported = False

    def start(self, service: str | None = None) -> None:
        """Undoes a stop: one service, or each, gets the replicas that it had before."""
        self._command("start", service)

    def history(self) -> list[dict[str, Any]]:
        """Returns the revisions, oldest first, each with its `result` if it has one."""
        return list(self._transport.get(path("apps", self.name, "history"))["revisions"])

    def rollback(self, revision: str) -> None:
        """Returns to a revision from `history`."""
        self._change("rollback", to=revision)

    def remove(self) -> None:
        """Stops the tasks and removes the app."""
        self._transport.call(Request("DELETE", path("apps", self.name), {"change": new_change()}))

    def logs(self) -> str:
        """Returns the output of all tasks so far."""
        return read_text(self._transport, self.name)

    def follow(self) -> Iterator[Output]:
        """Yields the output of all tasks, including later ones."""
        return read_output(self._transport, self.name, follow=True)

    def _wait_for_result(
        self, service: str | None, timeout: float | None, what: str, why: Callable[[], str | None]
    ) -> ChangeResult | None:
        """Returns the settled result of the latest call, for one service or all. An older peer has none."""

        def obstacle() -> str | None:
            self._require_placeable(service)
            return why()

        self._require_placeable(service)
        try:
            if self.change and service is None:
                return wait_for_result(self._transport, path("changes", self.change.id), timeout, what, obstacle)
            target = path("apps", self.name, "result")
            query = {"services": service, "watch": new_change()}
            present = wait_for_result(self._transport, target, timeout, what, obstacle, **query)
            own = self.change.result() if self.change else present
        except errors.NotFound as error:
            if error.where == "path":
                return None
            raise

        # The present definition may no longer be that of the call.
        if replaced := self._replaced_service(service):
            reason = f"a later change has replaced or scaled {self.name}.{replaced}"
            return ChangeResult(state="superseded", app=self.name, service=replaced, reason=reason)
        is_replaced = own.state in ("rolled_back", "superseded", "cancelled") and own.service in (None, service)
        return own if is_replaced else present

    def _replaced_service(self, service: str | None) -> str | None:
        """Names a service that is no longer as a call that changed nothing has found it."""
        wanted = {name: _definition(one) for name, one in self._wanted.items() if service in (None, name)}
        present = self.services() if wanted else {}
        return next((name for name, one in wanted.items() if one != _definition(present.get(name, {}))), None)

    def _require_placeable(self, service: str | None) -> None:
        """Raises the peer's error if no known machine could ever run the tasks. Such a change stays open."""
        try:
            self._transport.get(path("apps", self.name, "wait"), until="running", service=service, timeout_ms=0)
        except errors.ApiError as error:
            if error.code == "unplaceable":
                raise

    def _accept(self, change: str, response: Mapping[str, Any]) -> None:
        self.change = Change(self._transport, change)
        self._is_unreported = True
        self._wanted = {}
        if response["changed"]:
            return
        found = self.services()

        # A request that was repeated after a failover changes nothing, although its first attempt has. The present
        # definition may already be the rollback of that change.
        try:
            self.change.result()
        except errors.NotFound:
            self.change = None
            self._wanted = found

    def _command(self, action: str, service: str | None) -> None:
        change = new_change()
        query = {"change": change, "service": service}
        self._accept(change, self._transport.call(Request("POST", path("apps", self.name, action), query)))

    def _change(self, action: str, **fields: object) -> None:
        change = new_change()
        body = {"change": change, **fields}
        self._accept(change, self._transport.call(Request("POST", path("apps", self.name, action), body=body)))
