"""Watches a pool that needs workers and has none."""

from __future__ import annotations

import logging
import time

from .. import _pending, errors
from .._transport import Transport

_log = logging.getLogger(__name__)

_CHECK_SECONDS = 2.0
# The pool breaks once no machine has been fit for this long. A peer may not know a new image or machine at once.
_UNFIT_SECONDS = 4.0
# A machine that is down or drained may be fit. A pool that has never had a worker waits this long for it.
_AWAY_SECONDS = 30.0


class Starvation:
    """One period without a worker."""

    def __init__(self, transport: Transport, name: str) -> None:
        self._transport, self._name = transport, name
        self._checked = self._hopeful = time.monotonic()
        self._next_warning = self._checked + _pending.WARNING_SECONDS

    def check(self, *, has_had_worker: bool) -> None:
        """Raises `BrokenPool` if no machine can run a worker. Otherwise it logs the reason from time to time."""
        now = time.monotonic()
        if now - self._checked < _CHECK_SECONDS:
            return
        obstacles = _pending.explain(self._transport, self._name)
        self._checked = time.monotonic()
        if not (obstacles.fits_no_machine if has_had_worker else obstacles.fits_no_available_machine):
            self._hopeful = now
        elif now - self._hopeful >= (_UNFIT_SECONDS if obstacles.fits_no_machine else _AWAY_SECONDS):
            raise errors.BrokenPool(f"no machine can run a worker of {self._name}: {obstacles.text}")
        if now >= self._next_warning:
            _log.warning("the pool %s has no worker yet: %s", self._name, obstacles.text)
            self._next_warning = now + _pending.WARNING_INTERVAL_SECONDS
