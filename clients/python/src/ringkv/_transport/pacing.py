"""Lets threads and tasks wait for the pacer."""

from __future__ import annotations

import asyncio
import threading

from .._core.pacer import Pacer, Ticket
from .common import now


class BulkQueue:
    """The bulk calls of one client in one process. Call `finish` after a wait, however that wait has ended."""

    def __init__(self) -> None:
        self._pacer = Pacer()
        # The garbage collector can finish the call of a destroyed task while the lock is held.
        self._lock = threading.RLock()
        self._events: dict[Ticket, threading.Event | asyncio.Event] = {}

    def wait(self, ticket: Ticket) -> bool:
        """Blocks until a call may start. Returns `False` if it has timed out."""
        event = threading.Event()
        self._enqueue(ticket, event)
        while (seconds := self._poll(ticket)) is not None:
            event.wait(min(seconds, threading.TIMEOUT_MAX))
        return self._has_started(ticket)

    async def wait_async(self, ticket: Ticket) -> bool:
        """Like `wait`, for a task."""
        event = asyncio.Event()
        self._enqueue(ticket, event)
        while (seconds := self._poll(ticket)) is not None:
            timer = asyncio.get_running_loop().call_later(seconds, event.set)
            try:
                await event.wait()
            finally:
                timer.cancel()
        return self._has_started(ticket)

    def finish(self, ticket: Ticket) -> None:
        """Ends a call, and lets the next calls start."""
        with self._lock:
            woken = self._pacer.finish(ticket, now())
            self._wake(woken)
            self._events.pop(ticket, None)

    def _enqueue(self, ticket: Ticket, event: threading.Event | asyncio.Event) -> None:
        with self._lock:
            self._events[ticket] = event
            self._pacer.enqueue(ticket, now())

    def _poll(self, ticket: Ticket) -> float | None:
        """Returns the seconds to wait, or `None` once the call has started or timed out."""
        with self._lock:
            time = now()
            woken = self._pacer.advance(time)
            self._wake(woken)
            self._events[ticket].clear()

            if self._pacer.has_started(ticket) or time >= self._pacer.deadline(ticket):
                return None
            return self._pacer.wakes_at(ticket) - time

    def _has_started(self, ticket: Ticket) -> bool:
        with self._lock:
            return self._pacer.has_started(ticket)

    def _wake(self, tickets: list[Ticket]) -> None:
        for ticket in tickets:
            self._events[ticket].set()
