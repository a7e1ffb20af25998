"""An asyncio connection to a node."""

from __future__ import annotations

import asyncio
import math
import socket
from collections.abc import Callable
from typing import cast

from .._core.effects import Send
from .._core.nodes import Activity, Node
from .._core.retries import jittered
from .common import AGE_SECONDS_MAX, BUFFER_BYTES, Origin, check_attempt, is_readable, now
from .parser import new_parser
from .sockets import SilenceError, connect_async


class Connection(asyncio.Protocol):
    """Feeds received bytes to a parser. Its coroutines raise `OSError`."""

    transport: asyncio.Transport

    def __init__(self, origin: Origin, opened: socket.socket) -> None:
        self._origin = origin
        self._socket = opened
        self._loop = asyncio.get_running_loop()
        self._waiter: asyncio.Future[None] | None = None
        self._unsent = memoryview(b"")
        self.is_paused = False
        self.parser = new_parser()
        self.activity = Activity()
        self.node: Node | None = origin.node
        """The node for which received bytes count as progress."""
        self.retires_at = now() + jittered(AGE_SECONDS_MAX)
        self.error: OSError | None = None
        """Why no more bytes will arrive."""
        self.feed: Callable[[bytes], None] = self.parser.feed
        self.on_progress: Callable[[], None] = self._wake
        """Called after bytes have been parsed, and when `error` is set."""
        self.on_writable: Callable[[], None] = lambda: self.write(self._unsent)
        self.closed: asyncio.Future[None] = self._loop.create_future()

    @classmethod
    async def open(
        cls, origin: Origin, seconds: float, registry: set[Connection], ends_at: float = math.inf
    ) -> Connection:
        """Opens a connection, which stays in `registry` until it has closed. Each handshake gets `seconds`."""
        async with asyncio.timeout(min(seconds, ends_at - now())):
            opened = await connect_async(origin.resolver, seconds)
        async with asyncio.timeout(min(seconds, ends_at - now())):
            name = origin.host if origin.tls else None
            _, connection = await asyncio.get_running_loop().create_connection(
                lambda: cls(origin, opened), sock=opened, ssl=origin.tls, server_hostname=name
            )
        registry.add(connection)
        connection.closed.add_done_callback(lambda _: registry.discard(connection))
        return connection

    async def request(self, send: Send, *, streams: bool = False) -> None:
        """Sends a request and reads its response. If `streams`, the body of a 200 is left unread."""
        parser, node, due = self.parser, self._origin.node, send.began_at + send.check_seconds
        parser.expect(send.request.method)
        self.activity.progressed_at = now()
        self.write(self._origin.encode(send.request))
        while not (parser.is_complete or (streams and parser.status == 200)):
            if (time := now()) >= due:
                due = check_attempt(send, node, self.activity)
            await self.receive(due - time)
        node.newest_answered = max(node.newest_answered, send.began_at)
        # The node may have rejected the request before its end.
        if self.error or self._unsent or self._is_lost or self.transport.get_write_buffer_size():
            parser.is_reusable = False

    def write(self, data: bytes | memoryview) -> None:
        """Sends a request. A large one goes in pieces, so that its progress is visible."""
        rest = memoryview(data)
        while rest and not (self.is_paused or self.error or self.transport.is_closing()):
            self.transport.write(rest[:BUFFER_BYTES])
            rest = rest[BUFFER_BYTES:]
        # An empty view would keep the whole request in memory.
        self._unsent = rest or memoryview(b"")

    async def receive(self, seconds: float) -> None:
        """Waits for more of the response, for at most this time. Raises `SilenceError` if no time is left."""
        if self.error:
            raise self.error
        if seconds <= 0:
            raise SilenceError
        self._waiter = self._loop.create_future()
        timer = self._loop.call_later(seconds, self._wake)
        try:
            await self._waiter
        finally:
            timer.cancel()

    @property
    def has_input(self) -> bool:
        """Whether bytes, or the end of the connection, wait for the event loop."""
        return is_readable(self._socket.fileno())

    @property
    def _is_lost(self) -> bool:
        # A TLS transport is unusable from one iteration of the event loop before it reports the loss.
        return self._socket.fileno() < 0

    def close(self, error: OSError | None = None) -> None:
        """Closes the connection immediately, and discards unsent bytes."""
        if not self.error:
            self.error = error or ConnectionError("the connection was closed")
            self.transport.abort()
            self.on_progress()

    def abandon(self) -> None:
        """Closes the connection from any thread, even if its event loop has ended."""
        try:
            self._loop.call_soon_threadsafe(self.close)
        except RuntimeError:
            self._socket.close()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Implements `asyncio.Protocol`."""
        self.transport = cast("asyncio.Transport", transport)
        self.transport.set_write_buffer_limits(BUFFER_BYTES)

    def pause_writing(self) -> None:
        """Implements `asyncio.Protocol`."""
        self.is_paused = True

    def resume_writing(self) -> None:
        """Implements `asyncio.Protocol`."""
        self.is_paused, self.activity.progressed_at = False, now()
        self._loop.call_soon(self.on_writable)

    def data_received(self, data: bytes) -> None:
        """Implements `asyncio.Protocol`."""
        try:
            if data:
                self.activity.progressed_at, self.activity.unanswered_since = now(), math.inf
                if node := self.node:
                    node.progressed_at, node.unanswered_since = (
                        self.activity.progressed_at,
                        math.inf,
                    )
            self.feed(data)
            self.on_progress()
        except ConnectionError as error:
            self.close(error)
        except BaseException:
            # After a `KeyboardInterrupt`, the position in the input is unknown.
            self.close()
            raise

    def eof_received(self) -> None:
        """Implements `asyncio.Protocol`."""
        self.data_received(b"")
        self.close()

    def connection_lost(self, exc: Exception | None) -> None:
        """Implements `asyncio.Protocol`."""
        if not self.error:
            self.error = ConnectionError(str(exc or "the connection was closed"))
            self.on_progress()
        # These are reference cycles, which would keep the TLS buffers until the next garbage collection.
        self.on_progress = self.on_writable = lambda: None
        self.feed = self.parser.feed
        if not self.closed.done():
            self.closed.set_result(None)

    def _wake(self) -> None:
        if self._waiter and not self._waiter.done():
            self._waiter.set_result(None)
