"""A network link on loopback, with Ethernet's segment size, a delay, and a rate that its connections share."""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import enum
import math
import socket
import threading
import time

SEGMENT_BYTES = 1460
DELAY_SECONDS = 0.001
CHUNK_BYTES = 32 << 10
TO_SERVER = 0
TO_CLIENT = 1


class Verdict(enum.Enum):
    """What happens to a chunk of data."""

    PASS = enum.auto()
    DROP = enum.auto()
    CLOSE = enum.auto()


class Link:
    """Relays each of its `ports` to one target port."""

    def __init__(
        self, targets: list[int], host: str = "127.0.0.1", delay: float = DELAY_SECONDS
    ) -> None:
        self.bytes_per_second = math.inf
        self.bytes = 0
        """The bytes that were relayed in either direction."""
        self.connections = 0
        """The connections that were accepted."""
        self.open_max = 0
        """The most connections that were open at the same time."""
        self.refuses = False
        """While set, new connections are closed before they reach the target."""
        self._open: set[asyncio.Task[None]] = set()
        self._sockets: list[socket.socket] = []
        self._delay = delay
        self._free_at = [0.0, 0.0]
        self._is_closed = threading.Event()
        listeners = [socket.create_server((host, 0), backlog=1024) for _ in targets]
        for listener in listeners:
            listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, SEGMENT_BYTES)
        self.ports: list[int] = [listener.getsockname()[1] for listener in listeners]
        self._thread = threading.Thread(target=asyncio.run, args=[self._run(listeners, targets)])
        self._thread.start()

    @property
    def has_connections(self) -> bool:
        """Whether any connection is open."""
        return bool(self._open)

    def filter_response(self, data: bytes) -> Verdict:
        """Decides what happens to data from a server. Subclasses inject faults here."""
        return Verdict.PASS

    def reset(self) -> None:
        """Resets all connections, as a firewall does when it has forgotten them."""
        for connection in self._sockets.copy():
            # Connecting to the unspecified address family sends a reset, even while another thread reads.
            ctypes.CDLL(None).connect(connection.fileno(), bytes(16), 16)

    def close(self) -> None:
        """Closes the listeners and all connections."""
        self._is_closed.set()
        self._thread.join()

    async def _run(self, listeners: list[socket.socket], targets: list[int]) -> None:
        accepting = list(map(asyncio.create_task, map(self._accept, listeners, targets)))
        await asyncio.to_thread(self._is_closed.wait)
        for task in accepting:
            task.cancel()

    async def _accept(self, listener: socket.socket, target: int) -> None:
        with listener:
            listener.setblocking(False)
            async with asyncio.TaskGroup() as relays:
                while True:
                    client, _ = await asyncio.get_running_loop().sock_accept(listener)
                    if self.refuses:
                        client.close()
                        continue
                    self.connections += 1
                    self._open.add(relay := relays.create_task(self._relay(client, target)))
                    relay.add_done_callback(self._open.discard)
                    self.open_max = max(self.open_max, len(self._open))

    async def _relay(self, client: socket.socket, target: int) -> None:
        with client, socket.socket() as server, contextlib.suppress(OSError):
            self._sockets += [client, server]
            server.setblocking(False)
            server.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, SEGMENT_BYTES)
            await asyncio.get_running_loop().sock_connect(server, ("127.0.0.1", target))
            await asyncio.gather(
                self._copy(client, server, TO_SERVER), self._copy(server, client, TO_CLIENT)
            )

    async def _copy(self, source: socket.socket, target: socket.socket, direction: int) -> None:
        loop = asyncio.get_running_loop()
        with contextlib.suppress(OSError):
            target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            delay = self._delay
            while data := await loop.sock_recv(source, CHUNK_BYTES):
                verdict = self.filter_response(data) if direction == TO_CLIENT else Verdict.PASS
                if verdict is Verdict.DROP:
                    continue
                if verdict is Verdict.CLOSE:
                    target.shutdown(socket.SHUT_RDWR)
                    return

                self.bytes += len(data)
                now = time.monotonic()
                sent_at = max(self._free_at[direction], now) + len(data) / self.bytes_per_second
                self._free_at[direction] = sent_at
                await asyncio.sleep(max(sent_at - now, delay))
                # Bytes that are already queued have had their delay, which must not limit the rate.
                delay = 0 if len(data) == CHUNK_BYTES else self._delay
                await loop.sock_sendall(target, data)
        with contextlib.suppress(OSError):
            target.shutdown(socket.SHUT_WR)
