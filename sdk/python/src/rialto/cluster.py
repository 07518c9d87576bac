"""The entry point: a connection to one namespace of a cluster."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any

from . import _peers, errors, specs
from ._transport import Request, Transport, path
from .apps import App, Endpoint, discover, list_tasks
from .changes import Change
from .executor import Executor, Settings
from .framework import Framework, FrameworkState, read_state
from .locks import Election, Lock
from .tasks import Run, Task, TaskStatus, new_change
from .values import Values

if TYPE_CHECKING:
    from typing_extensions import Unpack

# The first protocol version with namespaces and frameworks.
_PROTOCOL_MIN = 3
# Outside a task, a first request that fails for this long indicates a wrong address rather than a restart.
_FIRST_CONTACT_SECONDS = 2.0
# Resolving the images of a deploy can wait for their registries.
_DEPLOY_SECONDS = 120.0


def connect(
    address: str | Sequence[str] | None = None,
    *,
    context: str | None = None,
    namespace: str | None = None,
    token: str | None = None,
    ca_cert: str | Path | None = None,
    timeout: float = 60.0,
) -> Cluster:
    """Connects to a cluster.

    `address` is a socket's path, a URL or several of them. `context` is a context's name or a connect string. Without
    either, this follows the CLI: `RIALTO_CONTEXT`, `RIALTO_API`, `RIALTO_SOCKET` (a task's own identity), the current
    context, and the local socket. A request that fails is repeated for `timeout` seconds, at each peer in turn.
    """
    transport = Transport(_peers.select(address, context, token, ca_cert), None, timeout)
    seconds = timeout if "RIALTO_TASK" in os.environ else min(timeout, _FIRST_CONTACT_SECONDS)
    version = transport.call(Request("GET", path("version"), retry_seconds=seconds))
    if version["protocol"] < _PROTOCOL_MIN:
        raise errors.ConfigError(f"the peer on {version['machine']} is too old for this SDK; upgrade rialtod")
    transport.namespace = namespace or os.environ.get("RIALTO_NAMESPACE") or None
    return Cluster(transport)


class Cluster:
    """A connection to one namespace of a cluster. Threads may share it. Create it with `connect`."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport

    def __enter__(self) -> Cluster:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Closes the idle connections. Tasks, locks and frameworks are not affected."""
        self._transport.close()

    def run(
        self,
        image: str,
        command: Sequence[str] = (),
        *,
        name: str | None = None,
        retries: int = 0,
        **options: Unpack[specs.ServiceOptions],
    ) -> Run:
        """Starts one task and returns at once. If its machine is lost, it is started again up to `retries` times.

        A spare task needs at least one retry, although its evictions use none.
        """
        if options.get("tier") == "spare" and not retries:
            raise ValueError("a spare task starts again after an eviction, so it needs retries=1 or more")
        return Run.start(self._transport, specs.service(image, command, **options), name, retries)

    def task(self, name: str) -> Task:
        """Returns the handle for the task `APP.SERVICE.SLOT`."""
        return Task(self._transport, name)

    def tasks(self, name: str | None = None) -> list[TaskStatus]:
        """Returns the tasks of the namespace, of an app or of `APP.SERVICE`."""
        return list_tasks(self._transport, name)

    def deploy(self, name: str, services: Mapping[str, Mapping[str, Any]]) -> App:
        """Creates or updates an app. Build each service with `rialto.service`. Services left out are removed."""
        change = new_change()
        body = {"change": change, "spec": {"services": services}}
        response = self._transport.call(Request("PUT", path("apps", name), body=body, response_seconds=_DEPLOY_SECONDS))
        app = self.app(name)
        app._accept(change, response)
        return app

    def change(self, id: str) -> Change:
        """Returns the handle for a change, which any client may have made at any peer."""
        return Change(self._transport, id)

    def app(self, name: str) -> App:
        """Returns the handle for an app."""
        return App(self._transport, name)

    def apps(self) -> list[str]:
        """Returns the names of the apps."""
        return [app["app"] for app in self._transport.get(path("apps"))["apps"]]

    def discover(self, name: str) -> list[Endpoint]:
        """Returns the healthy tasks of the service `APP.SERVICE`, or of an app."""
        return discover(self._transport, name)

    def machines(self) -> list[dict[str, Any]]:
        """Returns the machines, with the fields of the HTTP API."""
        return list(self._transport.get(path("machines"))["machines"])

    def lock(
        self, name: str, *, ttl: int = 15, timeout: float | None = None, on_lost: Callable[[], object] | None = None
    ) -> Lock:
        """Returns a lock; enter it to acquire it. If this process dies, the lock is free after `ttl` seconds.

        A `timeout` of 0 does not wait. Another thread calls `on_lost` if the lease of the held lock ends.
        """
        return Lock(self._transport, name, value="", ttl=ttl, timeout=timeout, on_lost=on_lost)

    def election(self, name: str) -> Election:
        """Returns the handle for an election."""
        return Election(self._transport, name)

    def values(self) -> Values:
        """Returns the handle for the namespace's values in the lock store."""
        return Values(self._transport)

    def framework(
        self, name: str, *, failover: int = 60, priority: int | None = None, epoch: int | None = None
    ) -> Framework:
        """Opens a framework or takes it over. With `epoch`, this process joins that epoch instead.

        The tasks outlive the last process of the framework by `failover` seconds.
        """
        return Framework(self._transport, name, failover=failover, priority=priority, epoch=epoch)

    def frameworks(self) -> list[str]:
        """Returns the names of the open frameworks."""
        return [framework["name"] for framework in self._transport.get(path("frameworks"))["frameworks"]]

    def inspect_framework(self, name: str) -> FrameworkState:
        """Returns a framework's state, without taking it over or keeping it alive."""
        return read_state(self._transport, name, passive=True)

    def executor(
        self,
        image: str = "host",
        *,
        max_workers: int = 8,
        min_workers: int = 0,
        idle_timeout: float = 60.0,
        retries: int = 3,
        python: str = "python3",
        project: str | os.PathLike[str] | None = None,
        modules: Sequence[ModuleType | str] = (),
        pip: Sequence[str] = (),
        pip_timeout: float = 600.0,
        initializer: Callable[..., object] | None = None,
        initargs: Sequence[Any] = (),
        name: str | None = None,
        priority: int | None = None,
        **options: Unpack[specs.ServiceOptions],
    ) -> Executor:
        """Returns a `concurrent.futures.Executor` whose workers are tasks.

        `python` is the interpreter in the image, which must have the minor version of this one. A worker ends after
        `idle_timeout` seconds without a call. A call whose worker is lost runs again, up to `retries` times.

        The workers run in a copy of the directory `project`, without what its `.rialtoignore` or `.gitignore` lists.
        They also get `modules`, with the data files of packages.

        `pip` has the arguments of a `pip install` that each worker needs, such as `["-r requirements.txt"]`. Each
        machine caches the result. A worker fails if it does not have the packages after `pip_timeout` seconds.
        """
        settings = Settings(
            max_workers,
            min_workers,
            idle_timeout,
            retries,
            python,
            modules,
            initializer,
            initargs,
            pip,
            pip_timeout,
            project,
        )
        return Executor(self._transport, specs.service(image, **options), settings, name, priority)

    def request(self, method: str, path: str, body: object = None, **query: object) -> dict[str, Any]:
        """Calls any route of the HTTP API that returns JSON. Only `GET` and `PUT` are repeated after a failure."""
        return self._transport.call(Request(method, path, query, body, repeatable=method in ("GET", "PUT")))
