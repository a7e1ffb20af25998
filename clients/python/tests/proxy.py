"""A TCP proxy on loopback that can lose a node's responses."""

from __future__ import annotations

import contextlib
import ctypes
import socket
import threading
from typing import Self
from urllib.parse import urlsplit


class Proxy:
    """Forwards connections to one node."""

    def __init__(self, node: str) -> None:
        self.drops_responses = False
        """While set, requests reach the node, and a response breaks its connection."""
        self.is_hung = False
        """While set, responses vanish, and connections stay open."""
        self.accepted = 0
        self.received = bytearray()
        """All bytes that the node has sent."""
        self._node = ("127.0.0.1", urlsplit(node).port)
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.endpoint = f"http://127.0.0.1:{self._listener.getsockname()[1]}"
        self._sockets: list[socket.socket] = []
        self._copiers: list[threading.Thread] = []
        self._acceptor = threading.Thread(target=self._accept, daemon=True)
        self._acceptor.start()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                client, _ = self._listener.accept()
                self._sockets.append(client)
                self.accepted += 1
                node = socket.create_connection(self._node)
                self._sockets.append(node)
                for arguments in ((client, node, False), (node, client, True)):
                    copier = threading.Thread(target=self._copy, args=arguments, daemon=True)
                    self._copiers.append(copier)
                    copier.start()

    def _copy(self, source: socket.socket, target: socket.socket, is_response: bool) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 16):
                if is_response:
                    self.received += data
                    if self.drops_responses:
                        break
                    if self.is_hung:
                        continue
                target.sendall(data)
        shut_down(source, target)

    @property
    def has_connections(self) -> bool:
        """Whether any connection is open."""
        return any(copier.is_alive() for copier in self._copiers)

    @property
    def connections(self) -> int:
        """The number of open connections."""
        return sum(copier.is_alive() for copier in self._copiers) // 2

    def reset(self) -> None:
        """Resets all connections, as a firewall does when it has forgotten them."""
        for it in self._sockets:
            # Connecting to the unspecified address family sends a reset, even while another thread reads.
            ctypes.CDLL(None).connect(it.fileno(), bytes(16), 16)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        shut_down(self._listener)
        self._acceptor.join()
        shut_down(*self._sockets)
        for copier in self._copiers:
            copier.join()
        for it in (self._listener, *self._sockets):
            it.close()


def shut_down(*sockets: socket.socket) -> None:
    """Ends connections, and wakes the threads that wait on them."""
    for it in sockets:
        with contextlib.suppress(OSError):
            it.shutdown(socket.SHUT_RDWR)
