"""Bounds the connections and bytes that the threads of a `Client` have in flight."""

from __future__ import annotations

import math
import threading
from collections import OrderedDict

from .._core.effects import Send
from .common import BUFFER_BYTES, now

CONNECTIONS_MAX = 256
UPLOAD_BYTES_MAX = 8 << 20
# A larger body counts as this much, so that one stalled upload does not block all others.
BODY_BYTES_MAX = UPLOAD_BYTES_MAX // 4


class Semaphore:
    """A fair semaphore with weights. The last holder may exceed the limit."""

    def __init__(self, limit: int) -> None:
        self.free = limit
        self._lock = threading.Lock()
        self._waiters: OrderedDict[threading.Event, int] = OrderedDict()

    def acquire(self, amount: int, until: float) -> bool:
        """Takes an amount. Returns `False` if that is not possible by this time."""
        with self._lock:
            if self.free > 0:
                self.free -= amount
                return True
            self._waiters[waiter := threading.Event()] = amount
        try:
            waiter.wait(min(until - now(), threading.TIMEOUT_MAX))
        except BaseException:
            # A green thread can be killed while it waits.
            if not self._withdraw(waiter):
                self.release(amount)
            raise
        return not self._withdraw(waiter)

    def release(self, amount: int) -> None:
        """Returns an amount, and hands it to the waiting threads."""
        with self._lock:
            self.free += amount
            while self._waiters and self.free > 0:
                waiter, amount = self._waiters.popitem(last=False)
                self.free -= amount
                waiter.set()

    def _withdraw(self, waiter: threading.Event) -> bool:
        with self._lock:
            return self._waiters.pop(waiter, None) is not None


class ThreadLimits:
    """The limits of one client."""

    def __init__(self) -> None:
        self.connections = Semaphore(CONNECTIONS_MAX)
        self._uploads = Semaphore(UPLOAD_BYTES_MAX)
        # Retries have their own limit, so that an unavailable partition does not block other uploads.
        self._retried_uploads = Semaphore(UPLOAD_BYTES_MAX)

    def needed_by(self, send: Send) -> list[tuple[Semaphore, int]]:
        """Returns what an attempt must acquire, in order."""
        if (size := len(send.request.body)) <= BUFFER_BYTES:
            return [(self.connections, 1)]
        uploads = self._uploads if send.send_by == math.inf else self._retried_uploads
        return [(uploads, min(size, BODY_BYTES_MAX)), (self.connections, 1)]
