"""What both transports share: the clock, the encoding of requests, and error messages."""

from __future__ import annotations

import functools
import select
import ssl
import time
from collections.abc import Callable
from urllib.parse import urlsplit

from .._core.wire import Failure, Request
from .._settings import Settings

# Nodes close connections that were idle for two minutes.
IDLE_SECONDS = 60.0

# Seconds that also pass while the machine is suspended, if the system counts them.
now: Callable[[], float] = time.monotonic
if (_BOOT_CLOCK := getattr(time, "CLOCK_BOOTTIME", None)) is not None:
    now = functools.partial(time.clock_gettime, _BOOT_CLOCK)


class Origin:
    """A node's address, and the headers of every request to it."""

    def __init__(self, node: str, settings: Settings) -> None:
        url = urlsplit(node)
        self.node = node
        self.host = url.hostname or ""
        self.port = url.port or 0
        self.tls = settings.tls
        self.cluster_id = settings.cluster_id
        headers = {"Host": url.netloc}
        if settings.token:
            headers["Authorization"] = f"Bearer {settings.token}"
        if settings.cluster_id:
            headers["KV-Cluster"] = settings.cluster_id
        self._headers = headers

    def encode(self, request: Request) -> bytes:
        """The request in HTTP/1.1. Its target is not normalized."""
        headers = {**request.headers, **self._headers}
        if request.method not in ("GET", "HEAD") and "Transfer-Encoding" not in headers:
            headers["Content-Length"] = str(len(request.body))
        lines = [f"{request.method} {request.target} HTTP/1.1", *map(": ".join, headers.items())]
        return join_fields(lines, "\r\n") + b"\r\n\r\n" + request.body


def join_fields(fields: list[str], separator: str) -> bytes:
    """Joins the parts of a request's head. A caller's text must not be able to add a header."""
    text = "".join(fields)
    if not (text.isascii() and text.isprintable()):
        raise ValueError("a version or header contains a character that is not printable ASCII")
    return separator.join(fields).encode()


def is_readable(descriptor: int) -> bool:
    """Whether a socket has input. On an idle connection, that means that the node has closed it."""
    if not hasattr(select, "poll"):
        return bool(select.select([descriptor], [], [], 0)[0])
    poll = select.poll()
    poll.register(descriptor, select.POLLIN)
    return bool(poll.poll(0))


def failure_of(node: str, error: OSError, *, was_sent: bool) -> Failure:
    """Describes why a node did not respond."""
    reason = str(error).rstrip(".") or "timed out"
    if isinstance(error, ssl.SSLCertVerificationError):
        reason = f"certificate verification failed ({error.verify_message}); check `ca`"
    elif isinstance(error, ssl.SSLError) and not was_sent:
        reason = f"TLS handshake failed ({error.reason}); the node may need an http:// address"
    return Failure(f"{node}: {reason}", was_sent)
