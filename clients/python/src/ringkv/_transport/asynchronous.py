"""The transport of `AsyncClient`: multiplexed streams, and connections with one request at a time."""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from typing import Any, TypeVar

from .._core.effects import Listen, Queued, Receive, Send, Sleep, Steps, Stream
from .._core.wire import Answer, Failure
from .._settings import Settings
from .common import IDLE_SECONDS, Origin, failure_of, now
from .connection import Connection
from .multiplex import Multiplexer

T = TypeVar("T")

# Limits on the calls in progress, and on those among them that have a connection of their own. The timeout of a call
# does not run while it waits for its turn.
CALLS_MAX = 1000
CONNECTIONS_MAX = 100
KEY_PATHS = ("/v1/kv/", "/v1/kv64/")


class Pool:
    """The connections to one node."""

    def __init__(self, origin: Origin, registry: set[Connection]) -> None:
        self.origin = origin
        self.multiplexer = Multiplexer(origin, registry)
        self._registry = registry
        self._idle: deque[Connection] = deque()

    async def send(self, effect: Send, seconds: float) -> Answer | Failure:
        """Sends a request on a connection of its own."""
        connection, is_key = None, effect.request.target.startswith(KEY_PATHS)
        self.multiplexer.single_requests += is_key
        try:
            connection = self._take_idle() or await self.connect(seconds)
            await connection.request(effect.request, seconds)
            answer = connection.parser.answer()
            if connection.parser.is_reusable:
                connection.used_at = now()
                self._idle.append(connection)
                connection = None
        except OSError as error:
            return failure_of(effect.node, error, was_sent=connection is not None)
        finally:
            self.multiplexer.single_requests -= is_key
            if connection:
                connection.close()
        if is_key and effect.request.method == "GET":
            self.multiplexer.record_value(len(answer.body))
        return answer

    async def connect(self, seconds: float) -> Connection:
        """Opens a connection."""
        return await Connection.open(self.origin, seconds, self._registry)

    def _take_idle(self) -> Connection | None:
        while self._idle and now() - self._idle[0].used_at > IDLE_SECONDS:
            self._idle.popleft().close()
        while self._idle:
            connection = self._idle.pop()
            if not connection.error and connection.parser.is_reusable and not connection.has_input:
                return connection
            connection.close()
        return None


class AsyncTransport:
    """For `AsyncClient`. It belongs to one event loop at a time."""

    def __init__(self, settings: Settings, *, multiplex: bool) -> None:
        self._settings = settings
        self._multiplex = multiplex
        self._reset(None)

    def _reset(self, loop: asyncio.AbstractEventLoop | None) -> None:
        self._loop = loop
        self._connections: set[Connection] = set()
        origins = (Origin(node, self._settings) for node in self._settings.endpoints)
        self._pools = {origin.node: Pool(origin, self._connections) for origin in origins}
        self._call_slots = asyncio.Semaphore(CALLS_MAX)
        self._connection_slots = asyncio.Semaphore(CONNECTIONS_MAX)

    async def close(self) -> None:
        """Closes the connections. A later call opens new connections."""
        if self._loop is not asyncio.get_running_loop():
            return
        for pool in self._pools.values():
            await pool.multiplexer.close()
        connections = list(self._connections)
        for connection in connections:
            connection.close()
        if connections:
            await asyncio.wait([connection.closed for connection in connections])

    async def run(self, steps: Steps[T], *, is_limited: bool = False) -> T:
        """Performs a call. If `is_limited`, it waits while too many such calls are in progress."""
        if (loop := asyncio.get_running_loop()) is not self._loop:
            self._reset(loop)
        call_slots, connection_slots, has_connection_slot = (
            self._call_slots,
            self._connection_slots,
            False,
        )
        if is_limited:
            await call_slots.acquire()
        try:
            reply: Any = None
            while True:
                try:
                    effect = steps.send(reply)
                except StopIteration as end:
                    result: T = end.value
                    return result
                if not isinstance(effect, Send):
                    reply = await self._perform(effect)
                    continue
                pool, request, began_at = self._pools[effect.node], effect.request, now()
                if (
                    self._multiplex
                    and not has_connection_slot
                    and request.target.startswith(KEY_PATHS)
                    and (delivery := pool.multiplexer.submit(request, effect.seconds))
                    and (reply := await delivery)
                ):
                    continue
                if is_limited and not has_connection_slot:
                    must_wait = connection_slots.locked()
                    has_connection_slot = await connection_slots.acquire()
                    if must_wait:
                        reply = Queued(now() - began_at)
                        continue
                reply = await pool.send(effect, effect.seconds - (now() - began_at))
        finally:
            if has_connection_slot:
                connection_slots.release()
            if is_limited:
                call_slots.release()

    async def _perform(self, effect: Listen | Receive | Sleep) -> Any:
        match effect:
            case Listen():
                return await self._listen(effect)
            case Receive():
                return await effect.stream.handle.receive()
            case Sleep():
                return await asyncio.sleep(effect.seconds)

    async def _listen(self, effect: Listen) -> Stream | Answer | Failure:
        connection = None
        try:
            # The watch closes this connection; `close` does not.
            origin = self._pools[effect.node].origin
            connection = await Connection.open(origin, effect.seconds, set())
            await connection.request(effect.request, effect.seconds, streams=True)
            if connection.parser.status != 200:
                return connection.parser.answer()
            headers = connection.parser.headers
            listening, connection = Listening(connection, effect.silence(headers)), None
        except OSError as error:
            return failure_of(effect.node, error, was_sent=connection is not None)
        finally:
            if connection:
                connection.close()
        return Stream(listening, headers)


class Listening:
    """A streaming response, on a connection of its own. It reads only while the caller waits."""

    def __init__(self, connection: Connection, silence_seconds: float) -> None:
        self._connection = connection
        self._silence_seconds = silence_seconds
        self._pause()

    async def receive(self) -> bytes:
        """Returns the next piece, or no bytes once the response has ended."""
        connection, parser = self._connection, self._connection.parser
        ends_at = asyncio.get_running_loop().time() + self._silence_seconds
        try:
            with contextlib.suppress(OSError):
                while not (parser.pieces or parser.is_complete or connection.error):
                    connection.transport.resume_reading()
                    await connection.receive(ends_at)
        finally:
            self._pause()
        piece = parser.take()
        if not piece:
            await self.close()
        return piece

    async def close(self) -> None:
        """Ends the response."""
        self._connection.close()
        await asyncio.wait([self._connection.closed])

    def _pause(self) -> None:
        if not self._connection.error:
            self._connection.transport.pause_reading()
