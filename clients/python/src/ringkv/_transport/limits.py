"""Bounds the calls, connections and bytes that an `AsyncClient` has in flight."""

from __future__ import annotations

import asyncio
import math
from collections import OrderedDict
from collections.abc import Callable

from .._core.effects import Queued, Send
from .._core.wire import Answer, Failure
from .common import SMALL_BYTES_MAX, now

# The bytes in flight adapt, so that a transfer takes about this long on a saturated link.
TRANSFER_SECONDS = 1.0
WINDOW_BYTES = 4 << 20
WINDOW_BYTES_MIN = 1 << 20
WINDOW_BYTES_MAX = 32 << 20
STALL_SECONDS_MIN = 0.25


class Limit:
    """A fair semaphore with weights. The last holder may exceed the limit."""

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self.used = 0
        self._waiters: OrderedDict[asyncio.Future[None], int] = OrderedDict()

    def try_take(self, amount: int) -> bool:
        """Takes an amount if that needs no wait."""
        if self.used >= self.limit:
            return False
        self.used += amount
        return True

    async def wait(self, amount: int, due: Callable[[], float] = lambda: math.inf) -> bool:
        """Takes an amount after `try_take` has failed. Returns `False` once the time that `due` returns has passed."""
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiters[waiter] = amount
        try:
            while not waiter.done() and (left := due() - now()) > 0:
                await (waiter if left == math.inf else asyncio.wait([waiter], timeout=left))
        except BaseException:
            if waiter.done() and not waiter.cancelled():
                self.release(amount)
            raise
        finally:
            self._waiters.pop(waiter, None)
        return waiter.done()

    def release(self, amount: int) -> None:
        """Returns an amount, and hands it to the waiting calls."""
        self.used -= amount
        while self._waiters and self.used < self.limit:
            waiter, amount = self._waiters.popitem(last=False)
            if not waiter.done():
                self.used += amount
                waiter.set_result(None)


class Limits:
    """The limits of one client."""

    def __init__(self, connections_max: int) -> None:
        self.connections = Limit(connections_max)
        self.wide_calls = Limit(connections_max - connections_max // 10)
        """Batches and scans wait for any unavailable partition, so they leave some connections to other calls."""
        self.window = Limit(WINDOW_BYTES)
        self.retry_window = Limit(WINDOW_BYTES)
        """Retries have their own window, so that an unavailable partition does not block other transfers."""
        self.transferred_at = -math.inf
        """When a transfer last succeeded."""
        self.seconds_per_byte = math.inf
        """The duration of that transfer, divided by the bytes that were in flight."""


class Turn:
    """One call's share of the limits on connections and bytes.

    A call keeps its connection until it ends, so that its retries do not queue behind calls whose timeouts have not
    started. It keeps its bytes for one attempt. The `take` methods return `None` if the request may be sent now.
    """

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        self._window = limits.window
        self._bytes = 0
        self._has_connection = self._is_wide = False
        self._stall_timer: asyncio.TimerHandle | None = None
        self._bytes_in_flight = 0

    async def take_bytes(self, size: int, send: Send) -> Queued | Failure | None:
        """Makes room for a transfer. The call's timeout runs only while no transfer succeeds."""
        if size <= SMALL_BYTES_MAX or self._bytes:
            return None
        limits, timeout = self._limits, send.ends_at - send.began_at
        self._window = limits.window if send.send_by == math.inf else limits.retry_window
        if self._window.try_take(size):
            self._bytes = size
            return None
        if await self._window.wait(
            size, lambda: min(send.send_by, max(send.ends_at, limits.transferred_at + timeout))
        ):
            self._bytes = size
            return Queued()
        return Failure(f"{send.node}: timed out before the request could be sent", was_sent=False)

    async def take_connection(self, send: Send) -> Queued | None:
        """Claims a connection."""
        if send.request.is_wide and not self._is_wide:
            self._is_wide = self._limits.wide_calls.try_take(1)
            if not self._is_wide:
                self._release_bytes()
                self._is_wide = await self._limits.wide_calls.wait(1, lambda: send.send_by)
                return Queued()
        if self._has_connection or self._limits.connections.try_take(1):
            self._has_connection = True
            return None
        # The holders of connections may be waiting for these bytes.
        self._release_bytes()
        self._has_connection = await self._limits.connections.wait(1, lambda: send.send_by)
        return Queued()

    def begin_transfer(self) -> None:
        """Lets the bytes count for twice the time that the link needs. After that, the call waits for its partition."""
        self._bytes_in_flight = self._window.used if self._bytes else 0
        seconds = max(2 * self._limits.seconds_per_byte * self._window.limit, STALL_SECONDS_MIN)
        if self._bytes and self._window is self._limits.window and seconds < math.inf:
            self._stall_timer = asyncio.get_running_loop().call_later(seconds, self._release_bytes)

    def end_attempt(self, send: Send, reply: Answer | Failure) -> None:
        """Releases the bytes, and adapts their limit to the duration of the transfer."""
        window, step = self._window, self._bytes // 2
        is_success = isinstance(reply, Answer) and reply.status < 300
        if self._bytes_in_flight and is_success:
            self._limits.seconds_per_byte = (now() - send.began_at) / self._bytes_in_flight
        # A rejection can take long for other reasons than the link.
        if step and not (isinstance(reply, Answer) and reply.status >= 500):
            seconds = now() - send.began_at
            if isinstance(reply, Answer):
                self._limits.transferred_at = now()
                if seconds < TRANSFER_SECONDS / 2 and window.used >= window.limit:
                    window.limit = min(window.limit + step, WINDOW_BYTES_MAX)
            if seconds > TRANSFER_SECONDS:
                window.limit = max(window.limit - step, WINDOW_BYTES_MIN)
        self._release_bytes()

    def end(self) -> None:
        """Releases everything."""
        self._release_bytes()
        if self._has_connection:
            self._limits.connections.release(1)
        if self._is_wide:
            self._limits.wide_calls.release(1)

    def _release_bytes(self) -> None:
        if self._stall_timer:
            self._stall_timer.cancel()
        if size := self._bytes:
            self._bytes = 0
            self._window.release(size)
