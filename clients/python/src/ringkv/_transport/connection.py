"""An asyncio connection to a node."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import cast

from .._core.wire import Request
from .common import Origin, is_readable, now
from .parser import new_parser


class Connection(asyncio.Protocol):
    """Feeds received bytes to a parser. Its coroutines raise `OSError`."""

    transport: asyncio.Transport

    def __init__(self, origin: Origin) -> None:
        self._origin = origin
        self._loop = asyncio.get_running_loop()
        self._waiter: asyncio.Future[None] | None = None
        self.parser = new_parser()
        self.used_at = now()
        self.error: OSError | None = None
        """Why no more bytes will arrive."""
        self.on_progress: Callable[[], None] = self._wake
        """Called after bytes have been parsed, and when `error` is set."""
        self.closed: asyncio.Future[None] = self._loop.create_future()

    @classmethod
    async def open(cls, origin: Origin, seconds: float, registry: set[Connection]) -> Connection:
        """Opens a connection, which stays in `registry` until it has closed."""
        async with asyncio.timeout(seconds):
            _, connection = await asyncio.get_running_loop().create_connection(
                lambda: cls(origin), origin.host, origin.port, ssl=origin.tls
            )
        registry.add(connection)
        connection.closed.add_done_callback(lambda _: registry.discard(connection))
        return connection

    async def request(self, request: Request, seconds: float, *, streams: bool = False) -> None:
        """Sends a request and reads its response. If `streams`, the body of a 200 is left unread."""
        parser, ends_at = self.parser, self._loop.time() + seconds
        parser.expect(request.method)
        self.transport.write(self._origin.encode(request))
        while not (parser.is_complete or (streams and parser.status == 200)):
            await self.receive(ends_at)
        # The node may have rejected the request before its end.
        parser.is_reusable &= not self.transport.get_write_buffer_size()

    async def receive(self, ends_at: float) -> None:
        """Waits for more of the response, until this time of the event loop."""
        if self.error:
            raise self.error
        self._waiter = self._loop.create_future()
        timer = self._loop.call_at(ends_at, self.close, TimeoutError("timed out"))
        try:
            await self._waiter
        finally:
            timer.cancel()

    @property
    def has_input(self) -> bool:
        """Whether bytes, or the end of the connection, wait for the event loop."""
        return is_readable(self.transport.get_extra_info("socket").fileno())

    def close(self, error: OSError | None = None) -> None:
        """Closes the connection immediately, and discards unsent bytes."""
        if not self.error:
            self.error = error or ConnectionError("the connection was closed")
            self.transport.abort()
            self.on_progress()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Implements `asyncio.Protocol`."""
        self.transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        """Implements `asyncio.Protocol`."""
        try:
            self.parser.feed(data)
        except ConnectionError as error:
            self.close(error)
        else:
            self.on_progress()

    def eof_received(self) -> None:
        """Implements `asyncio.Protocol`."""
        self.data_received(b"")
        self.close()

    def connection_lost(self, exc: Exception | None) -> None:
        """Implements `asyncio.Protocol`."""
        if not self.error:
            self.error = ConnectionError(str(exc or "the connection was closed"))
            self.on_progress()
        if not self.closed.done():
            self.closed.set_result(None)

    def _wake(self) -> None:
        if self._waiter and not self._waiter.done():
            self._waiter.set_result(None)
