"""What both transports share: the clock, timeouts, the encoding of requests, and error messages."""

from __future__ import annotations

import functools
import select
import ssl
import time
from collections.abc import Callable
from urllib.parse import urlsplit

from .._core.effects import Send
from .._core.nodes import Activity, Node
from .._core.wire import Failure, Request
from .._settings import Settings
from .sockets import Resolver

# Nodes close connections that were idle for two minutes.
IDLE_SECONDS = 60.0
# Connections and streams are replaced by this age, so that a load balancer can move them to a node that has returned.
AGE_SECONDS_MAX = 20.0
# The size of one read or write.
BUFFER_BYTES = 64 << 10
# Smaller bodies are not counted as transfers.
SMALL_BYTES_MAX = 1 << 10
# Buffers hide the progress of an upload, so each byte in flight extends the silence by this much: 2 Mbit/s.
SECONDS_PER_BYTE = 4e-6
# OpenSSL's codes for a certificate that has expired, or that lacks the host name or the IP address.
CERTIFICATE_HINTS = {
    10: "renew it with `kvctl credentials renew`",
    62: "connect by a name that is in the node's certificate",
    64: "connect by an address that is in the node's certificate",
}

# Seconds that also pass while the machine is suspended, if the system counts them.
now: Callable[[], float] = time.monotonic
if (_BOOT_CLOCK := getattr(time, "CLOCK_BOOTTIME", None)) is not None:
    now = functools.partial(time.clock_gettime, _BOOT_CLOCK)


class Origin:
    """A node's address, and the headers of every request to it."""

    def __init__(self, node: Node, settings: Settings) -> None:
        url = urlsplit(node.address)
        self.node = node
        self.host = url.hostname or ""
        self.resolver = Resolver(node, self.host, url.port or (443 if settings.tls else 80))
        self.tls = settings.tls
        self.cluster_id = settings.cluster_id
        headers = {"Host": url.netloc}
        if settings.token:
            headers["Authorization"] = f"Bearer {settings.token}"
        if settings.cluster_id:
            headers["KV-Cluster"] = settings.cluster_id
        self._headers = headers
        self._lines = [f"{name}: {value}" for name, value in headers.items()]

    def encode(self, request: Request) -> bytes:
        """The request in HTTP/1.1. Its target is not normalized."""
        lines = [f"{request.method} {request.target} HTTP/1.1", *self._lines]
        for name, value in request.headers.items():
            if name not in self._headers:
                lines.append(f"{name}: {value}")
        if request.method not in ("GET", "HEAD"):
            lines.append(f"Content-Length: {len(request.body)}")
        return join_fields(lines, "\r\n") + b"\r\n\r\n" + request.body


def send_once(node: str, request: Request, seconds: float) -> Send:
    """Returns an attempt that begins now, and that no progress extends."""
    began_at = now()
    return Send(node, request, seconds, began_at, began_at + seconds)


def response_due(send: Send, node: Node, connection: Activity) -> float:
    """Returns until when an attempt waits for its response, if there is no further progress.

    Bytes that arrive for other calls count as progress, because they may fill the link. They stop counting once a much
    later request has its response: the link is then not the cause.
    """
    progressed_at = send.began_at
    for activity in (connection, node):
        if activity.newest_answered < send.began_at + send.seconds / 2:
            progressed_at = max(progressed_at, activity.progressed_at)
    extended = send.seconds + SECONDS_PER_BYTE * sum(node.transfers.copy().values())
    due = progressed_at + max(send.seconds, min(extended, (send.ends_at - send.began_at) / 2))
    if send.extension:
        due = max(due, send.extension.due(send.seconds))
    # Without time for another attempt, this attempt must not miss its response.
    return due if due + send.seconds / 2 <= send.ends_at else send.ends_at


def check_attempt(send: Send, node: Node, connection: Activity) -> float:
    """Returns when to check a silent attempt again, and probes its node if necessary. A past time ends the attempt."""
    due = response_due(send, node, connection)
    if send.extension and due < send.ends_at:
        next_probe_at = send.extension.probe()
        return min(due, next_probe_at)
    return due


def join_fields(fields: list[str], separator: str) -> bytes:
    """Joins the parts of a request's head. A caller's text must not be able to add a header."""
    text = "".join(fields)
    if not (text.isascii() and text.isprintable()):
        raise ValueError("a version or header contains a character that is not printable ASCII")
    return separator.join(fields).encode()


def is_readable(descriptor: int) -> bool:
    """Whether a socket has input. On an idle connection, that means that the node has closed it."""
    if descriptor < 0:
        return True
    if not hasattr(select, "poll"):
        return bool(select.select([descriptor], [], [], 0)[0])
    poll = select.poll()
    poll.register(descriptor, select.POLLIN)
    return bool(poll.poll(0))


def failure_of(node: str, error: OSError, *, was_sent: bool) -> Failure:
    """Describes why a node did not respond."""
    reason = str(error).rstrip(".") or "timed out"
    is_misconfigured = isinstance(error, ssl.SSLCertVerificationError)
    if isinstance(error, ssl.SSLCertVerificationError):
        hint = CERTIFICATE_HINTS.get(error.verify_code, "check `ca`")
        reason = f"certificate verification failed ({error.verify_message}); {hint}"
    elif isinstance(error, ssl.SSLError) and not was_sent:
        reason = f"TLS handshake failed ({error.reason}); the node may need an http:// address"
        is_misconfigured = error.reason == "WRONG_VERSION_NUMBER"
    return Failure(f"{node}: {reason}", was_sent, is_misconfigured)
