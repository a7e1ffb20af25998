"""Bounds the connections and bytes that the threads of a `Client` have in flight."""

from __future__ import annotations

import threading
from collections import OrderedDict
from dataclasses import dataclass

from .._core.call import last_send_time
from .._core.effects import Send
from .common import now


class Semaphore:
    """A fair semaphore with weights. The last holder may exceed the limit."""

    def __init__(self, limit: int) -> None:
        self.free = limit
        self._lock = threading.RLock()
        self._waiters: OrderedDict[threading.Event, int] = OrderedDict()

    def try_acquire(self, amount: int) -> bool:
        """Takes an amount if that needs no wait."""
        with self._lock:
            if is_free := self.free > 0:
                self.free -= amount
        return is_free

    def acquire(self, amount: int, until: float) -> bool:
        """Takes an amount. Returns `False` if that is not possible by this time."""
        with self._lock:
            if self.try_acquire(amount):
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


class Permit:
    """One call's share of a semaphore."""

    __slots__ = ("_amount", "_semaphore")

    def __init__(self, semaphore: Semaphore) -> None:
        self._semaphore = semaphore
        self._amount = 0

    def take(self, amount: int, send: Send) -> bool:
        """Returns whether the request may be sent now. A wait outdates its timeouts, even if it succeeds."""
        if self._amount or self._semaphore.try_acquire(amount):
            self._amount = amount
            return True
        until = min(send.send_by, last_send_time(send.ends_at, send.ends_at - send.began_at))
        if self._semaphore.acquire(amount, until):
            self._amount = amount
        return False

    def release(self) -> None:
        """Returns the share, if there is one."""
        if amount := self._amount:
            self._amount = 0
            self._semaphore.release(amount)


@dataclass(slots=True)
class Turn:
    """The permits of one call."""

    connection: Permit
    upload: Permit
    dial: Permit

    def release(self) -> None:
        """Releases them all."""
        self.dial.release()
        self.connection.release()
        self.upload.release()
