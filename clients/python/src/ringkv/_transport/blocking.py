"""The transport of `Client`: blocking sockets, each with one request at a time."""

from __future__ import annotations

import contextlib
import os
import socket
import threading
import time
from collections import deque
from typing import Any, TypeVar

from .._core.effects import Listen, Receive, Send, Sleep, Steps, Stream
from .._core.wire import Answer, Failure, Request
from .._settings import Settings
from .common import IDLE_SECONDS, Origin, failure_of, is_readable, now
from .parser import new_parser

T = TypeVar("T")

READ_BYTES = 64 << 10
# A connection that has just responded is assumed to be open. A check could be outdated just as soon.
UNCHECKED_SECONDS = 0.001


class Connection:
    """A connection to a node. Its methods raise `OSError`."""

    def __init__(self, origin: Origin, seconds: float) -> None:
        self._origin = origin
        self.socket = socket.create_connection((origin.host, origin.port), seconds)
        try:
            self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if origin.tls:
                self.socket = origin.tls.wrap_socket(self.socket, server_hostname=origin.host)
        except BaseException:
            self.socket.close()
            raise
        self.parser = new_parser()
        self.used_at = now()

    def request(self, request: Request, seconds: float, *, streams: bool = False) -> None:
        """Sends a request and reads its response. If `streams`, the body of a 200 is left unread."""
        parser, ends_at = self.parser, now() + seconds
        parser.expect(request.method)
        self.set_timeout(seconds)
        is_sent = True
        try:
            self.socket.sendall(self._origin.encode(request))
        except ConnectionError:
            # The node may have rejected the request before its end, and sent the reason.
            is_sent = False
        while True:
            self.receive()
            if parser.is_complete or (streams and parser.status == 200):
                break
            if (left := ends_at - now()) <= 0:
                raise TimeoutError("timed out reading the response")
            self.set_timeout(left)
        parser.is_reusable &= is_sent

    def receive(self) -> None:
        """Waits for more of the response."""
        self.parser.feed(self.socket.recv(READ_BYTES))

    def set_timeout(self, seconds: float) -> None:
        """Limits each following read and write."""
        # Setting a timeout takes a system call.
        if seconds != self.socket.gettimeout():
            self.socket.settimeout(seconds)


class Pool:
    """The idle connections to one node. It has no lock, which a fork could leave locked."""

    def __init__(self, origin: Origin) -> None:
        self.origin = origin
        self._idle: deque[Connection] = deque()
        self._is_closed = False

    def take(self, seconds: float) -> Connection:
        """Returns the most recently used connection that is still open, or a new connection."""
        while True:
            try:
                connection = self._idle.pop()
            except IndexError:
                return Connection(self.origin, seconds)
            idle = now() - connection.used_at
            if idle < UNCHECKED_SECONDS or (
                idle < IDLE_SECONDS and not is_readable(connection.socket.fileno())
            ):
                return connection
            connection.socket.close()

    def release(self, connection: Connection) -> None:
        """Keeps a connection for the next request, and closes the oldest if that has expired."""
        connection.used_at = now()
        self._idle.append(connection)
        # Another thread may have emptied the pool.
        with contextlib.suppress(IndexError):
            if connection.used_at - self._idle[0].used_at > IDLE_SECONDS:
                self._idle.popleft().socket.close()
        if self._is_closed:
            self.close()

    def close(self) -> None:
        """Closes the idle connections, and the others once they are released."""
        self._is_closed = True
        with contextlib.suppress(IndexError):
            while True:
                self._idle.pop().socket.close()


class Transport:
    """For `Client`. Threads can share it, and a forked process gets connections of its own."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._pools: dict[str, Pool] = {}
        self.close()

    def close(self) -> None:
        """Closes the connections. A later call opens new connections."""
        pools = {node: Pool(Origin(node, self._settings)) for node in self._settings.endpoints}
        pools, self._pools = self._pools, pools
        self._process = os.getpid()
        for pool in pools.values():
            pool.close()

    def run(self, steps: Steps[T]) -> T:
        """Performs a call."""
        if os.getpid() != self._process:
            # Closing sends nothing, so the parent can still use its connections.
            self.close()
        reply: Any = None
        while True:
            try:
                effect = steps.send(reply)
            except StopIteration as end:
                result: T = end.value
                return result
            match effect:
                case Send():
                    reply = self._send(effect)
                case Listen():
                    reply = self._listen(effect)
                case Receive():
                    reply = effect.stream.handle.receive()
                case Sleep():
                    time.sleep(effect.seconds)
                    reply = None

    def _send(self, effect: Send) -> Answer | Failure:
        pool, connection = self._pools[effect.node], None
        try:
            connection = pool.take(effect.seconds)
            connection.request(effect.request, effect.seconds)
            answer = connection.parser.answer()
            if connection.parser.is_reusable:
                released, connection = connection, None
                pool.release(released)
        except OSError as error:
            return failure_of(effect.node, error, was_sent=connection is not None)
        finally:
            if connection:
                connection.socket.close()
        return answer

    def _listen(self, effect: Listen) -> Stream | Answer | Failure:
        connection = None
        try:
            connection = Connection(self._pools[effect.node].origin, effect.seconds)
            connection.request(effect.request, effect.seconds, streams=True)
            if connection.parser.status != 200:
                return connection.parser.answer()
            headers = connection.parser.headers
            connection.set_timeout(effect.silence(headers))
            listening, connection = Listening(connection), None
        except OSError as error:
            return failure_of(effect.node, error, was_sent=connection is not None)
        finally:
            if connection:
                connection.socket.close()
        return Stream(listening, headers)


class Listening:
    """A streaming response, on a connection of its own."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._is_reading = threading.Lock()

    def receive(self) -> bytes:
        """Returns the next piece, or no bytes once the response has ended."""
        parser = self._connection.parser
        with self._is_reading:
            with contextlib.suppress(OSError):
                while not parser.pieces and not parser.is_complete:
                    self._connection.receive()
            piece = parser.take()
            if not piece:
                self._connection.socket.close()
            return piece

    def close(self) -> None:
        """Ends the response, and wakes a thread that waits for the next piece."""
        with contextlib.suppress(OSError):
            # Not the method of a TLS socket, which would change its state under the reader.
            socket.socket.shutdown(self._connection.socket, socket.SHUT_RDWR)
        with self._is_reading:
            self._connection.socket.close()
