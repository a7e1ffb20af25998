"""Opens TCP connections, and keeps a forked process away from those of its parent."""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import os
import selectors
import socket
import struct
import threading
import time
import weakref
from collections.abc import Callable
from concurrent import futures
from itertools import chain, zip_longest
from typing import Any, TypeVar

from .._core.nodes import Node

S = TypeVar("S", bound=socket.socket)
Address = tuple[socket.AddressFamily, Any]

# How long an address is tried alone, as in RFC 8305.
NEXT_ADDRESS_SECONDS = 0.25
# How long a connection waits for DNS, if an earlier lookup has succeeded.
FRESH_LOOKUP_SECONDS = 0.2
# The unsent bytes in a socket. A larger buffer would hide the progress of an upload.
UNSENT_BYTES_MAX = 128 << 10

# Each socket with the ID of the process that has opened it.
_owners: dict[weakref.ref[socket.socket], int] = {}


class SilenceError(TimeoutError):
    """The client's own timeout, as opposed to a `TimeoutError` from a signal handler."""


class Resolver:
    """Looks up one name, in a thread. While DNS is slow or down, it keeps the last addresses."""

    def __init__(self, node: Node, host: str, port: int) -> None:
        self.node = node
        self._host, self._port = host, port
        self._addresses: list[Address] = []
        self._error = "the DNS lookup timed out"
        self._lookup: futures.Future[None] | None = None
        with contextlib.suppress(ValueError):
            ipaddress.ip_address(host)
            self._resolve()
        self._is_numeric = bool(self._addresses)

    def start(self, seconds: float) -> tuple[list[futures.Future[None]], float]:
        """Starts or joins a lookup, if the host needs one. Returns it, and how long to wait for it."""
        if self._is_numeric:
            return [], 0
        lookup = self._lookup
        if lookup is None or lookup.done():
            lookup, self._error = futures.Future(), "the DNS lookup timed out"
            if not start_thread(self._run, lookup):
                self._run(lookup)
            self._lookup = lookup
        return [lookup], min(seconds, FRESH_LOOKUP_SECONDS) if self._addresses else seconds

    def addresses(self) -> list[Address]:
        """Returns the addresses of the last successful lookup, with those that were silent last."""
        if not (addresses := self._addresses):
            raise ConnectionError(self._error)
        ranks = self.node.rank_peers([peer for _, peer in addresses], time.monotonic())
        return sorted(addresses, key=lambda it: ranks[it[1]])

    def _run(self, lookup: futures.Future[None]) -> None:
        try:
            self._resolve()
        finally:
            lookup.set_result(None)

    def _resolve(self) -> None:
        try:
            found = socket.getaddrinfo(self._host, self._port, 0, socket.SOCK_STREAM)
        except (OSError, UnicodeError) as error:
            self._error = str(error)
            return
        # Alternate the address families, because a broken route usually affects a whole family.
        families: dict[int, list[Address]] = {}
        for family, *_, address in found:
            families.setdefault(family, []).append((family, address))
        self._addresses = [it for it in chain(*zip_longest(*families.values())) if it]


def start_thread(target: Callable[..., None], *arguments: object) -> bool:
    """Starts a daemon thread. Returns `False` if that is impossible, as when the interpreter exits."""
    try:
        threading.Thread(target=target, args=arguments, name="ringkv", daemon=True).start()
    except RuntimeError:
        return False
    return True


def connect(resolver: Resolver, seconds: float) -> socket.socket:
    """Starts an attempt for each address, without waiting long for earlier ones. Returns the first connection."""
    ends_at = time.monotonic() + seconds
    futures.wait(*resolver.start(seconds))
    addresses, error = resolver.addresses(), OSError()
    with selectors.DefaultSelector() as selector, contextlib.ExitStack() as attempts:
        while addresses or selector.get_map():
            if (left := ends_at - time.monotonic()) <= 0:
                raise SilenceError("connection timed out")
            if addresses:
                family, address = addresses.pop(0)
                try:
                    attempt = attempts.enter_context(new_socket(family))
                    with contextlib.suppress(BlockingIOError):
                        attempt.connect(address)
                except OSError as failure:
                    error = failure
                    continue
                selector.register(attempt, selectors.EVENT_WRITE, attempt)
            for key, _ in selector.select(min(left, NEXT_ADDRESS_SECONDS)):
                selector.unregister(key.fileobj)
                if not (code := key.data.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)):
                    resolver.node.peer = key.data.getpeername()
                    return track(socket.socket(fileno=key.data.detach()))
                error = OSError(code, os.strerror(code))
    raise error


async def connect_async(resolver: Resolver, seconds: float) -> socket.socket:
    """Like `connect`, but the caller enforces the timeout."""
    lookups, seconds = resolver.start(seconds)
    if lookups:
        await asyncio.wait([asyncio.wrap_future(it) for it in lookups], timeout=seconds)
    addresses = resolver.addresses()
    if len(addresses) == 1:
        return await connect_to(*addresses[0])
    attempts: set[asyncio.Task[socket.socket]] = set()
    try:
        while True:
            if addresses:
                attempts.add(asyncio.create_task(connect_to(*addresses.pop(0))))
            done, _ = await asyncio.wait(
                attempts, timeout=NEXT_ADDRESS_SECONDS, return_when=asyncio.FIRST_COMPLETED
            )
            for attempt in done:
                if not attempt.exception():
                    resolver.node.peer = attempt.result().getpeername()
                attempts.remove(attempt)
                if not (attempt.exception() and (attempts or addresses)):
                    return attempt.result()
    finally:
        for attempt in attempts:
            if not (attempt.cancel() or attempt.cancelled() or attempt.exception()):
                attempt.result().close()


async def connect_to(family: socket.AddressFamily, address: Any) -> socket.socket:
    """Connects to one address."""
    attempt = new_socket(family)
    try:
        await asyncio.get_running_loop().sock_connect(attempt, address)
    except BaseException:
        attempt.close()
        raise
    return attempt


def new_socket(family: socket.AddressFamily) -> socket.socket:
    """Creates a non-blocking TCP socket."""
    created = track(socket.socket(family, socket.SOCK_STREAM))
    created.setblocking(False)
    created.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    with contextlib.suppress(AttributeError, OSError):
        created.setsockopt(socket.IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT, UNSENT_BYTES_MAX)
    return created


def abort(opened: socket.socket) -> None:
    """Closes a socket and discards its unsent bytes, which would keep an overloaded link busy."""
    with opened, contextlib.suppress(OSError):
        opened.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))


def track(opened: S) -> S:
    """Records that a socket belongs to this process."""
    # The callback is built in. In a Python function, a `KeyboardInterrupt` would be lost.
    _owners[weakref.ref(opened, _owners.pop)] = os.getpid()
    return opened


def disconnect_inherited() -> None:
    """Replaces the sockets of the parent process with unconnected ones.

    Closing them is not enough. An inherited event loop shares its kernel state with the parent, so it would read the
    parent's responses, or unregister the parent's sockets.
    """
    process = os.getpid()
    for reference, owner in _owners.copy().items():
        if owner != process and (inherited := reference()):
            _owners[reference] = process
            with contextlib.suppress(OSError), socket.socket() as unconnected:
                os.dup2(unconnected.fileno(), inherited.fileno(), inheritable=False)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=disconnect_inherited)
