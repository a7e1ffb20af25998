"""Carries out what the core wants done: blocking for `Client`, with asyncio for `AsyncClient`. It decides nothing."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import ssl
import threading
import time
from collections.abc import AsyncIterator, Iterator
from typing import Any, TypeVar

import httpcore2 as http

from ._core.effects import Effect, Listen, Receive, Send, Sleep, Steps, Stream
from ._core.wire import Answer, Failure, Request
from ._settings import Settings

T = TypeVar("T")

# Calls of an `AsyncClient` that are under way at a time; their time does not run before. Threads are few by themselves.
CALLS_MAX = 100
# Nodes close connections that were idle for two minutes.
IDLE_SECONDS = 60.0
LOST = (http.TimeoutException, http.NetworkError, http.RemoteProtocolError)
UNSENT = (http.ConnectError, http.ConnectTimeout)


def now() -> float:
    """Seconds that pass also while the machine is suspended, where the system counts them."""
    clock = getattr(time, "CLOCK_BOOTTIME", None)
    return time.monotonic() if clock is None else time.clock_gettime(clock)


class Transport:
    """For `Client`. Threads can share it, and a forked process gets connections of its own."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._open()

    def _open(self) -> None:
        self._process = os.getpid()
        tls = self._settings.tls
        self._pool = http.ConnectionPool(tls, None, None, keepalive_expiry=IDLE_SECONDS)

    def close(self) -> None:
        """Closes the connections."""
        self._pool.close()

    def run(self, steps: Steps[T]) -> T:
        """Carries out a call."""
        if os.getpid() != self._process:
            self._open()
        reply: Any = None
        while True:
            try:
                effect = steps.send(reply)
            except StopIteration as end:
                result: T = end.value
                return result
            reply = self._perform(effect)

    def _perform(self, effect: Effect) -> Any:
        match effect:
            case Send():
                return self._send(effect)
            case Listen():
                return self._listen(effect)
            case Receive():
                return effect.stream.handle.receive()
            case Sleep():
                return time.sleep(effect.seconds)

    def _send(self, effect: Send) -> Answer | Failure:
        ends_at = now() + effect.seconds
        try:
            response = self._pool.handle_request(outgoing(self._settings, effect))
            try:
                pieces = []
                for piece in response.iter_stream():
                    pieces.append(piece)
                    if now() > ends_at and is_incomplete(response, pieces):
                        raise http.ReadTimeout("timed out reading the response")
            finally:
                response.close()
        except LOST as error:
            return failure_of(effect.node, error)
        return answer_of(response, pieces)

    def _listen(self, effect: Listen) -> Stream | Answer | Failure:
        request = outgoing(self._settings, effect)
        connection = http.HTTPConnection(request.url.origin, self._settings.tls)
        try:
            response = connection.handle_request(request)
            if response.status == 200:
                headers = answer_of(response, []).headers
                request.extensions["timeout"]["read"] = effect.silence(headers)
                return Stream(Listening(connection, response), headers)
            pieces = list(response.iter_stream())
        except LOST as error:
            return failure_of(effect.node, error)
        connection.close()
        return answer_of(response, pieces)


class Listening:
    """An answer that goes on, over a connection of its own."""

    def __init__(self, connection: http.HTTPConnection, response: http.Response) -> None:
        self._connection = connection
        self._socket: socket.socket = response.extensions["network_stream"].get_extra_info("socket")
        self._pieces: Iterator[bytes] = response.iter_stream()
        self._is_reading = threading.Lock()

    def receive(self) -> bytes:
        """The next piece; none once the answer has ended."""
        with self._is_reading:
            try:
                piece = next(self._pieces, b"")
            except LOST:
                piece = b""
            if not piece:
                self._connection.close()
            return piece

    def close(self) -> None:
        """Ends it, also while another thread waits for the next piece: that is woken first."""
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)
        with self._is_reading:
            self._connection.close()


class AsyncTransport:
    """For `AsyncClient`. It belongs to one event loop."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._pool = http.AsyncConnectionPool(
            settings.tls, None, None, keepalive_expiry=IDLE_SECONDS
        )
        self.places = asyncio.Semaphore(CALLS_MAX)

    async def close(self) -> None:
        """Closes the connections."""
        await self._pool.aclose()

    async def run(self, steps: Steps[T]) -> T:
        """Carries out a call."""
        reply: Any = None
        while True:
            try:
                effect = steps.send(reply)
            except StopIteration as end:
                result: T = end.value
                return result
            reply = await self._perform(effect)

    async def _perform(self, effect: Effect) -> Any:
        match effect:
            case Send():
                return await self._send(effect)
            case Listen():
                return await self._listen(effect)
            case Receive():
                return await effect.stream.handle.receive()
            case Sleep():
                return await asyncio.sleep(effect.seconds)

    async def _send(self, effect: Send) -> Answer | Failure:
        ends_at = now() + effect.seconds
        try:
            response = await self._pool.handle_async_request(outgoing(self._settings, effect))
            try:
                pieces = []
                async for piece in response.aiter_stream():
                    pieces.append(piece)
                    if now() > ends_at and is_incomplete(response, pieces):
                        raise http.ReadTimeout("timed out reading the response")
            finally:
                await response.aclose()
        except LOST as error:
            return failure_of(effect.node, error)
        return answer_of(response, pieces)

    async def _listen(self, effect: Listen) -> Stream | Answer | Failure:
        request = outgoing(self._settings, effect)
        connection = http.AsyncHTTPConnection(request.url.origin, self._settings.tls)
        try:
            response = await connection.handle_async_request(request)
            if response.status == 200:
                headers = answer_of(response, []).headers
                request.extensions["timeout"]["read"] = effect.silence(headers)
                return Stream(AsyncListening(connection, response), headers)
            pieces = [piece async for piece in response.aiter_stream()]
        except LOST as error:
            return failure_of(effect.node, error)
        await connection.aclose()
        return answer_of(response, pieces)


class AsyncListening:
    """An answer that goes on, over a connection of its own."""

    def __init__(self, connection: http.AsyncHTTPConnection, response: http.Response) -> None:
        self._connection = connection
        self._pieces: AsyncIterator[bytes] = response.aiter_stream()

    async def receive(self) -> bytes:
        """The next piece; none once the answer has ended."""
        try:
            piece = await anext(self._pieces, b"")
        except LOST:
            piece = b""
        if not piece:
            await self.close()
        return piece

    async def close(self) -> None:
        """Ends it."""
        await self._connection.aclose()


def outgoing(settings: Settings, effect: Send | Listen) -> http.Request:
    """The request as it leaves. Its target is not normalised on the way."""
    request: Request = effect.request
    pin = {"KV-Cluster": settings.cluster_id} if settings.cluster_id else {}
    headers = [("Host", effect.node.partition("://")[2]), *{**request.headers, **pin}.items()]
    if settings.token:
        headers.append(("Authorization", f"Bearer {settings.token}"))
    if request.method not in ("GET", "HEAD"):
        headers.append(("Content-Length", str(len(request.body))))
    timeout = dict.fromkeys(("connect", "write", "read"), effect.seconds)
    extensions = {"target": request.target.encode(), "timeout": timeout}
    return http.Request(
        request.method, effect.node, headers=headers, content=request.body, extensions=extensions
    )


def is_incomplete(response: http.Response, pieces: list[bytes]) -> bool:
    """Whether more of an answer is to come."""
    lengths = [int(value) for name, value in response.headers if name.lower() == b"content-length"]
    return sum(map(len, pieces)) < sum(lengths)


def answer_of(response: http.Response, pieces: list[bytes]) -> Answer:
    """An answer as the core takes it."""
    headers = {name.decode().lower(): value.decode("latin-1") for name, value in response.headers}
    return Answer(response.status, headers, b"".join(pieces))


def failure_of(node: str, error: Exception) -> Failure:
    """Why a node gave no answer."""
    cause = error.args[0] if error.args and isinstance(error.args[0], Exception) else error
    reason = str(cause).rstrip(".") or "silence"
    if isinstance(cause, ssl.SSLCertVerificationError):
        reason = f"certificate verification failed ({cause.verify_message}); check `ca`"
    elif isinstance(cause, ssl.SSLError):
        reason = f"TLS handshake failed ({cause.reason}); the node may need an http:// address"
    return Failure(f"{node}: {reason}", was_sent=not isinstance(error, UNSENT))
