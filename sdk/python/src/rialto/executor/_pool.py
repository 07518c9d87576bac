"""The executor: accepts calls, and keeps a framework's group of workers at the size that they need."""

from __future__ import annotations

import atexit
import concurrent.futures
import logging
import os
import secrets
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from types import ModuleType
from typing import Any, ParamSpec, TypeVar

import cloudpickle

from .. import _scratch, errors, specs
from .._transport import Deadline, Transport
from ..framework import Event, Framework
from . import _requirements, _shipping
from ._calls import Call, CallQueue
from ._link import Link, Shared
from ._starvation import Starvation

Parameters = ParamSpec("Parameters")
Result = TypeVar("Result")

_log = logging.getLogger(__name__)
_dumps: Callable[[object], bytes] = cloudpickle.dumps

_GROUP = "worker"
# The workers outlive a program that was killed by this time.
_FAILOVER_SECONDS = 60
# A worker outlives a crash of its machine's peer by this time, unless its template sets another.
_LOST_AFTER_MS = 10_000
_TICK_SECONDS = 0.1
_JOIN_SECONDS = 2.0
# The pool breaks after this many containers in a row have ended by themselves without ever serving.
_FAILED_STARTS_MAX = 3
# A pool that has workers does not grow for this long after it has given up on one.
_HOLD_SECONDS = 30.0


@dataclass(frozen=True)
class Settings:
    """The arguments of `Cluster.executor` that do not describe the container."""

    max_workers: int
    min_workers: int
    idle_timeout: float
    retries: int
    python: str
    modules: Sequence[ModuleType | str]
    initializer: Callable[..., object] | None
    initargs: Sequence[Any]
    pip: Sequence[str] = ()
    pip_timeout: float = 600.0
    project: str | os.PathLike[str] | None = None

    def __post_init__(self) -> None:
        if self.max_workers < 1 or not 0 <= self.min_workers <= self.max_workers:
            raise ValueError("max_workers must be at least 1, and min_workers must be from 0 to max_workers")
        if self.retries < 0 or self.idle_timeout < 0:
            raise ValueError("retries and idle_timeout cannot be negative")
        if not self.pip_timeout > 0:
            raise ValueError("pip_timeout must be positive")


@dataclass(frozen=True)
class _Pickled:
    """A function that `map` has pickled once for all its calls."""

    data: bytes


class Executor(concurrent.futures.Executor):
    """Runs calls in tasks. Create it with `Cluster.executor`."""

    def __init__(
        self,
        transport: Transport,
        template: Mapping[str, Any],
        settings: Settings,
        name: str | None,
        priority: int | None,
    ) -> None:
        self.name = name or f"pool-{secrets.token_hex(5)}"
        """The name of the pool's framework."""
        self._settings = settings
        self._most = min(settings.max_workers, transport.sessions_max)
        self._least = min(settings.min_workers, self._most)
        self._calls = CallQueue(settings.retries)
        initializer = settings.initializer and (_dumps(settings.initializer), _dumps((tuple(settings.initargs), {})))
        shipment = _shipping.Shipment(settings.modules, settings.project)
        requirements = _requirements.read(settings.pip, template.get("environment") or {}, shipment.project_digest)
        install = requirements.call(settings.pip_timeout, len(shipment.import_path)) if requirements else None
        startup = shipment.startup(_requirements.sources() if requirements else {})
        template = {"lost_after_ms": _LOST_AFTER_MS, **template}
        if settings.project is not None:
            template = _scratch.on_disk(template)
        is_spare = specs.is_spare(template)
        self._shared = Shared(
            transport, self._calls, settings.python, startup, initializer, lambda: self._active, install, is_spare
        )
        self._lock = threading.Lock()
        self._wake = threading.Event()
        self._links: dict[str, Link] = {}
        self._active = 0
        # The workers that the pool has removed, until their last event.
        self._removed: set[str] = set()
        self._pid = os.getpid()
        self._has_had_worker = False
        self._has_lost_worker = False
        self._is_stopping = False
        self._failed_starts = 0
        self._grows_from = 0.0
        # Why a worker could not become ready, while no other is ready yet.
        self._failure: str | None = None
        self._size = self._least
        self._framework = Framework(transport, self.name, failover=_FAILOVER_SECONDS, priority=priority, epoch=None)
        # The image's entrypoint would take the interpreter for an argument.
        keeper = {"command": ["-c", _shipping.KEEPER], "container": {"entrypoint": [settings.python]}}
        try:
            # A successor under the same name replaces the workers of its predecessor, whose template may differ.
            inherited = [task.id for task in self._framework.state().tasks if not task.finished] if name else []
            self._removed.update(inherited)
            self._create_group(specs.merge(template, keeper), requirements, inherited)
        except BaseException:
            self._close_framework()
            raise
        self._controller = threading.Thread(target=self._control, name=f"rialto-{self.name}", daemon=True)
        self._controller.start()
        threading.Thread(target=self._follow, name=f"rialto-{self.name}-events", daemon=True).start()
        atexit.register(self.shutdown)

    def _create_group(
        self, template: Mapping[str, Any], requirements: _requirements.Requirements | None, remove: list[str]
    ) -> None:
        if requirements:
            try:
                self._framework.scale(_GROUP, self._size, specs.merge(template, requirements.template()), remove=remove)
                return
            except errors.Invalid as error:
                # An older peer has no caches. Any other fault of the template is raised below.
                _log.info("each worker of %s installs its own packages: %s", self.name, error)
        self._framework.scale(_GROUP, self._size, template, remove=remove)

    @property
    def workers(self) -> int:
        """The number of workers that accept calls."""
        with self._lock:
            return sum(link.is_active and link.is_ready for link in self._links.values())

    def submit(
        self, fn: Callable[Parameters, Result], /, *args: Parameters.args, **kwargs: Parameters.kwargs
    ) -> Future[Result]:
        """Schedules `fn(*args, **kwargs)`. The function and the arguments are pickled before this returns."""
        if os.getpid() != self._pid:
            raise errors.BrokenPool(f"the pool {self.name} belongs to the process that this one was forked from")
        call = Call(fn.data if isinstance(fn, _Pickled) else _dumps(fn), _dumps((args, kwargs)), Future())
        self._calls.put(call)
        if self._size < self._most and self._size < len(self._calls):
            self._wake.set()
        return call.future

    def map(self, fn: Callable[..., Result], *iterables: Iterable[Any], **options: Any) -> Iterator[Result]:
        """Like `concurrent.futures.Executor.map`. The pool batches calls by itself, so `chunksize` has no effect."""
        pickled: Any = _Pickled(_dumps(fn))
        return super().map(pickled, *iterables, **options)

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Refuses further calls, and removes the workers once the submitted calls have finished."""
        # A forked child has neither the pool's threads nor its calls.
        if os.getpid() != self._pid:
            return
        self._calls.close(cancel=cancel_futures)
        self._wake.set()
        if wait:
            try:
                self._controller.join()
            except KeyboardInterrupt:
                self.terminate()
                raise

    def terminate(self) -> None:
        """Removes the workers now. Waiting calls are cancelled, and running ones raise `BrokenPool`."""
        self._calls.close(cancel=True)
        self._calls.abort(errors.BrokenPool("the pool was terminated"))
        self._wake.set()
        self._controller.join()

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is KeyboardInterrupt:
            self.terminate()
        else:
            self.shutdown()

    def _control(self) -> None:
        try:
            starvation = None
            while not self._calls.is_over():
                self._resize()
                if self._links or not self._size:
                    starvation = None
                else:
                    starvation = starvation or Starvation(self._shared.transport, self.name)
                    starvation.check(has_had_worker=self._has_had_worker)
                self._wake.wait(_TICK_SECONDS)
                self._wake.clear()
        except BaseException as error:
            self._break(error)
        finally:
            self._stop_links()
            self._close_framework()
            atexit.unregister(self.shutdown)

    def _resize(self) -> None:
        """Removes idle and unreachable workers, and asks for one worker per unfinished call."""
        with self._lock:
            self._active = sum(link.is_active for link in self._links.values())
            idle_before = time.monotonic() - self._settings.idle_timeout
            for link in self._links.values():
                is_idle = link.is_active and (since := link.idle_since) is not None and since < idle_before
                if is_idle and self._active > max(self._least, len(self._calls)) and link.retire(only_if_idle=True):
                    self._active -= 1
            remove = [id for id, link in self._links.items() if id not in self._removed and not link.thread.is_alive()]
            failure = next(filter(None, (self._links[id].failure for id in remove)), None)
            self._failure = None if any(link.is_ready for link in self._links.values()) else failure or self._failure
            if self._failure and not any(link.thread.is_alive() for link in self._links.values()):
                raise errors.BrokenPool(self._failure)
            if failure:
                _log.warning("the pool %s continues with its other workers; %s", self.name, failure)
            if failure or self._failure:
                self._grows_from = time.monotonic() + _HOLD_SECONDS
            self._removed.update(remove)
            size = max(self._least, self._active, min(self._most, len(self._calls)))
            if self._active and time.monotonic() < self._grows_from:
                size = self._active
            has_lost_worker, self._has_lost_worker = self._has_lost_worker, False
        if remove or has_lost_worker or size != self._size:
            self._size = size
            self._framework.scale(_GROUP, size, remove=remove)

    def _follow(self) -> None:
        try:
            for event in self._framework.events():
                if not event.duplicate:
                    self._handle(event)
                    self._wake.set()
            if not self._is_stopping:
                raise errors.BrokenPool(f"the framework {self.name} was removed")
        except BaseException as error:
            self._break(error)

    def _handle(self, event: Event) -> None:
        with self._lock:
            link, is_removed = self._links.get(event.id), event.id in self._removed
            if event.state == "running" and not (link or is_removed or self._is_stopping):
                link = self._links[event.id] = Link(self._shared, event.task)
                self._active += 1
                self._has_had_worker = True
                link.thread.start()
            elif event.state == "stopping" or event.finished:
                self._has_lost_worker |= not is_removed
                if link:
                    link.expect_end(event.describe())
                    if event.cause == "preempted":
                        link.preempted.set()
            if not event.finished:
                return
            self._links.pop(event.id, None)
            self._removed.discard(event.id)
        if link:
            link.abort(event.describe(), is_crash=event.cause in ("exited", "out_of_memory"))
        if link and link.is_ready:
            self._failed_starts = 0
        elif event.cause in ("exited", "failed", "out_of_memory") and not is_removed:
            self._failed_starts += 1
            # A fault of one machine must not break a pool that has workers elsewhere.
            if self._failed_starts >= _FAILED_STARTS_MAX and not self.workers:
                raise errors.BrokenPool(f"cannot start a worker with {self._settings.python}: {event.describe()}")
            time.sleep(min(1.0, _TICK_SECONDS * self._failed_starts))

    def _break(self, error: BaseException) -> None:
        if not isinstance(error, errors.BrokenPool):
            cause, error = error, errors.BrokenPool(f"the pool {self.name} has failed: {error}")
            error.__cause__ = cause
        self._calls.abort(error)
        self._wake.set()

    def _stop_links(self) -> None:
        with self._lock:
            self._is_stopping = True
            links = list(self._links.values())
        for link in links:
            if not link.retire(only_if_idle=len(self._calls) > 0) or not link.is_ready:
                link.abort("the pool has stopped")
        self._calls.wake()
        deadline = Deadline(_JOIN_SECONDS)
        for link in links:
            link.thread.join(deadline.left())
            link.abort("the pool has stopped")

    def _close_framework(self) -> None:
        try:
            self._framework.close()
        except errors.RialtoError as error:
            _log.warning("cannot remove the workers of %s: %s", self.name, error)
