"""A network link on loopback, with Ethernet's segment size, a delay, and a rate that its connections share."""

from __future__ import annotations

import asyncio
import contextlib
import math
import socket
import threading
import time

SEGMENT_BYTES = 1460
DELAY_SECONDS = 0.001
CHUNK_BYTES = 32 << 10


class Link:
    """Relays each of its `ports` to one target port."""

    def __init__(self, targets: list[int], host: str = "127.0.0.1") -> None:
        self.bytes_per_second = math.inf
        self.bytes = 0
        """The bytes that were relayed in either direction."""
        self.connections = 0
        """The connections that were accepted."""
        self.open_max = 0
        """The most connections that were open at the same time."""
        self._open: set[asyncio.Task[None]] = set()
        self._free_at = [0.0, 0.0]
        self._is_closed = threading.Event()
        listeners = [socket.create_server((host, 0), backlog=1024) for _ in targets]
        for listener in listeners:
            listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, SEGMENT_BYTES)
        self.ports: list[int] = [listener.getsockname()[1] for listener in listeners]
        self._thread = threading.Thread(target=asyncio.run, args=[self._run(listeners, targets)])
        self._thread.start()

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
                    self.connections += 1
                    self._open.add(relay := relays.create_task(self._relay(client, target)))
                    relay.add_done_callback(self._open.discard)
                    self.open_max = max(self.open_max, len(self._open))

    async def _relay(self, client: socket.socket, target: int) -> None:
        with client, socket.socket() as server, contextlib.suppress(OSError):
            server.setblocking(False)
            server.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, SEGMENT_BYTES)
            await asyncio.get_running_loop().sock_connect(server, ("127.0.0.1", target))
            await asyncio.gather(self._copy(client, server, 0), self._copy(server, client, 1))

    async def _copy(self, source: socket.socket, target: socket.socket, direction: int) -> None:
        loop = asyncio.get_running_loop()
        with contextlib.suppress(OSError):
            target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            delay = DELAY_SECONDS
            while data := await loop.sock_recv(source, CHUNK_BYTES):
                self.bytes, now = self.bytes + len(data), time.monotonic()
                sent_at = max(self._free_at[direction], now) + len(data) / self.bytes_per_second
                self._free_at[direction] = sent_at
                await asyncio.sleep(max(sent_at - now, delay))
                # Bytes that are already queued have had their delay, which must not limit the rate.
                delay = 0 if len(data) == CHUNK_BYTES else DELAY_SECONDS
                await loop.sock_sendall(target, data)
        with contextlib.suppress(OSError):
            target.shutdown(socket.SHUT_WR)
