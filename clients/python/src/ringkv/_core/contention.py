"""Decides when a client's locks use the nodes' queues."""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager

# A client that keeps taking one lock looks for other waiters at this interval.
CHECK_SECONDS = 0.1
KEYS_MAX = 1024
# Each queued waiter has a connection. Later waiters poll, until they have moved up.
QUEUED_MAX = 128


class Contention:
    """What a client knows about its recent locks. Threads share it, because a race only affects fairness."""

    def __init__(self) -> None:
        self._check_at: dict[bytes, float] = {}
        # In the order of their arrival.
        self._waiters: dict[bytes, None] = {}

    def should_queue(self, key: bytes, now: float) -> bool:
        """Whether to queue before the first attempt. The last holder would otherwise overtake all waiters."""
        if key not in self._check_at:
            self.note(key, now, is_contended=False)
        return now >= self._check_at.get(key, math.inf)

    def note(self, key: bytes, now: float, *, is_contended: bool) -> None:
        """Records whether others wanted a lock."""
        if len(self._check_at) >= KEYS_MAX:
            self._check_at.clear()
        self._check_at[key] = now if is_contended else now + CHECK_SECONDS

    def may_queue(self, owner: bytes) -> bool:
        """Whether a waiter is among this client's earliest."""
        return owner in list(self._waiters)[:QUEUED_MAX]

    @contextmanager
    def waiting(self, owner: bytes) -> Iterator[None]:
        """Registers a waiter."""
        self._waiters[owner] = None
        try:
            yield
        finally:
            self._waiters.pop(owner, None)
