"""A Dask cluster whose workers are Rialto tasks. It needs the package `distributed`."""

from __future__ import annotations

import asyncio
import logging
import math
import os
import secrets
import socket
import threading
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

from distributed import Scheduler, SpecCluster
from distributed.core import Status
from distributed.deploy.spec import ProcessInterface

from . import _pending, _scratch, errors, specs
from .cluster import Cluster, connect
from .framework import Event, NamedTask

if TYPE_CHECKING:
    from typing_extensions import Unpack

__all__ = ["RialtoCluster"]

_log = logging.getLogger(__name__)

_GROUP = "worker"
_FAILOVER_SECONDS = 60
# The pause before an ended worker is replaced. It doubles while workers fail and none is connected.
_PAUSE_SECONDS_MIN = 1.0
_PAUSE_SECONDS_MAX = 30.0
_LOG_TAIL_CHARACTERS = 2000
# Runs `dask worker` on the task's own address, which is known only in the task.
_LAUNCHER = """\
import os, runpy, sys
sys.argv += ["--host", os.environ["RIALTO_ADDRESS"]]
runpy.run_module("distributed.cli.dask_worker", run_name="__main__")
"""


class _Worker(ProcessInterface):
    """One Dask worker, which is a named task of the framework."""

    def __init__(self, scheduler: str, *, name: object, owner: RialtoCluster, **_: object) -> None:
        ProcessInterface.__init__(self)
        self._scheduler, self._name, self._owner = scheduler, name, owner
        # Dask reuses the name of a worker that has ended, but a task's id must be new.
        self.id = f"dask-{name}-{secrets.token_hex(3)}"

    async def start(self) -> None:
        command = ["-c", _LAUNCHER, self._scheduler, "--name", str(self._name), *self._owner._arguments]
        await asyncio.to_thread(self._owner._framework.launch, [NamedTask(self.id, group=_GROUP, command=command)])
        await ProcessInterface.start(self)

    async def close(self) -> None:
        # A cluster that is closing removes all tasks with one call.
        if self._owner.status == Status.running:
            with suppress(errors.NotFound):
                await asyncio.to_thread(self._owner._framework.kill, self.id)
        await ProcessInterface.close(self)


class RialtoCluster(SpecCluster):
    """A Dask scheduler in this process, and workers that are tasks. Size it with `scale` or `adapt`.

    The scheduler and the workers connect to each other, so this process must be a task or run on a machine of the
    cluster. `python` is an interpreter in the image that has this process's version of Dask. A worker has `threads`
    threads, by default one for each of its `cpus`. `worker_arguments` are passed to `dask worker`.
    """

    def __init__(
        self,
        image: str = "host",
        *,
        cluster: Cluster | None = None,
        n_workers: int = 0,
        threads: int | None = None,
        python: str = "python3",
        worker_arguments: Sequence[str] = (),
        scheduler_options: Mapping[str, Any] | None = None,
        name: str | None = None,
        priority: int | None = None,
        asynchronous: bool = False,
        silence_logs: int = logging.WARNING,
        **options: Unpack[specs.ServiceOptions],
    ) -> None:
        cluster = cluster or connect()
        name = name or f"dask-{secrets.token_hex(5)}"
        template = specs.merge(specs.service(image, **options), {"container": {"entrypoint": [python], "init": True}})
        # A worker spills to its temporary directory, which frees memory only if that is on a disk.
        template = _scratch.on_disk(template)
        threads = threads or math.ceil(options.get("cpus") or 1)
        memory = template["limits"].get("memory_bytes", 0)
        self._arguments = ["--nthreads", str(threads), "--memory-limit", str(memory), "--no-nanny", "--no-dashboard"]
        self._arguments += ["--death-timeout", str(_FAILOVER_SECONDS), *specs.words(worker_arguments)]
        host = (scheduler_options or {}).get("host") or _own_address(cluster)
        scheduler = {"host": host, "port": 0, "dashboard_address": "127.0.0.1:0", **(scheduler_options or {})}
        worker = {"owner": self, "nthreads": threads, **({"memory_limit": memory} if memory else {})}
        self._pause = _PAUSE_SECONDS_MIN
        self._framework = cluster.framework(name, failover=_FAILOVER_SECONDS, priority=priority)
        try:
            # The workers of a predecessor under the same name have lost their scheduler.
            for task in self._framework.state().tasks:
                if not task.finished:
                    self._framework.kill(task.id)
            self._framework.scale(_GROUP, 0, template)
            specification = {"cls": _Worker, "options": worker}
            SpecCluster.__init__(
                self,
                workers=dict.fromkeys(range(n_workers), specification),
                worker=specification,
                scheduler={"cls": Scheduler, "options": scheduler},
                name=name,
                asynchronous=asynchronous,
                silence_logs=silence_logs,
            )
        except BaseException:
            self._framework.close()
            raise
        threading.Thread(target=self._follow, args=[self.loop], name=f"rialto-{name}-events", daemon=True).start()
        threading.Thread(target=self._report_obstacles, args=[cluster], name=f"rialto-{name}", daemon=True).start()

    async def _close(self) -> None:
        try:
            await SpecCluster._close(self)
        finally:
            # This may run while the interpreter exits, when no thread can be started.
            self._framework.close()

    def _follow(self, loop: Any) -> None:
        while self.status not in (Status.closing, Status.closed):
            try:
                for event in self._framework.events():
                    if event.cause in ("exited", "failed", "out_of_memory") and event.exit_code != 0:
                        _log.error("%s\n%s", event.describe(), self._log_tail(event))
                    if not event.duplicate and (event.finished or event.cause == "preempted"):
                        loop.add_callback(self._handle, event)
                return
            except (errors.Unavailable, errors.Busy) as error:
                _log.warning("cannot follow the workers of %s: %s", self.name, error)
            except errors.RialtoError as error:
                _log.error("%s no longer replaces its workers: %s", self.name, error)
                return

    def _report_obstacles(self, cluster: Cluster) -> None:
        """Logs why no worker starts. Dask would wait for one in silence."""
        time.sleep(_pending.WARNING_SECONDS)
        while self.status not in (Status.closing, Status.closed):
            scheduler: Any = self.scheduler
            if self.workers and not scheduler.workers:
                obstacles = _pending.explain(cluster._transport, self._framework.name)
                if obstacles.codes:
                    _log.warning("%s has no worker yet: %s", self.name, obstacles.text)
            time.sleep(_pending.WARNING_INTERVAL_SECONDS)

    def _log_tail(self, event: Event) -> str:
        try:
            return self._framework.task(event.id).logs()[-_LOG_TAIL_CHARACTERS:]
        except errors.RialtoError:
            return ""

    async def _handle(self, event: Event) -> None:
        """Moves the data off a worker that is about to be preempted, and replaces a worker that has ended."""
        async with self._lock:
            name = next((name for name, worker in self.workers.items() if worker.id == event.id), None)
            if name is not None and event.finished:
                await ProcessInterface.close(self.workers.pop(name))
        if self.status != Status.running:
            return
        scheduler: Any = self.scheduler
        addresses = [address for address, worker in scheduler.workers.items() if worker.name == name]
        if not event.finished:
            await scheduler.retire_workers(addresses, close_workers=True)
            return
        # The scheduler would take minutes to notice the loss of a machine.
        for address in addresses:
            stream = scheduler.stream_comms.get(address)
            await scheduler.remove_worker(address, stimulus_id=f"rialto-{event.id}", close=False)
            if stream:
                stream.abort()
        is_failing = name is not None and event.exit_code != 0 and not scheduler.workers
        self._pause = min(2 * self._pause, _PAUSE_SECONDS_MAX) if is_failing else _PAUSE_SECONDS_MIN
        # The pause also lets `adapt` forget a worker that it has retired.
        await asyncio.sleep(self._pause)
        if self.status == Status.running:
            await SpecCluster._correct_state(self)


def _own_address(cluster: Cluster) -> str:
    """Returns the address at which tasks reach this process."""
    if address := os.environ.get("RIALTO_ADDRESS"):
        return address
    peer = urlsplit("//" + next((row["address"] or "" for row in cluster.machines() if row["this"]), ""))
    try:
        with socket.socket(type=socket.SOCK_DGRAM) as probe:
            # This sends nothing. It only selects the source address for the route to the peer.
            probe.connect((peer.hostname, peer.port))
            return str(probe.getsockname()[0])
    except (OSError, TypeError):
        raise errors.ConfigError("cannot choose the scheduler's address; set `host` in `scheduler_options`") from None
