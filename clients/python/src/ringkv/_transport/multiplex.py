"""Sends concurrent single-key requests to a node in one `POST /v1/multiplex`.

No request is written until pings have shown that frames flow in both directions, so an older node or a buffering proxy
never receives one. A request is returned to its caller only if it has had no effect.
"""

from __future__ import annotations

import asyncio
import math
import struct
from dataclasses import dataclass
from itertools import chain

from .._core.wire import Answer, Failure, Request
from .common import Origin, failure_of, join_fields
from .connection import Connection

# A frame starts with its kind, its ID, and the lengths of its head and body.
PREFIX = struct.Struct(">BQHI")
REQUEST, RESPONSE, PING, TOO_LARGE, GO_AWAY = range(1, 6)
PING_FRAME = PREFIX.pack(PING, 0, 0, 0)
# The node's limits: the size of a head or body, and the requests in progress on one stream.
PART_BYTES_MAX = 16 << 10
CALLS_MAX = 1024

OPENING = Request(
    "POST",
    "/v1/multiplex",
    {"Content-Type": "application/octet-stream", "Transfer-Encoding": "chunked"},
    b"%x\r\n%b\r\n" % (len(PING_FRAME), PING_FRAME),
)
OPEN_SECONDS = 1.0
# How long calls wait for a stream to open. Behind a buffering proxy, the first calls are delayed by this much.
QUEUE_SECONDS = 0.1
# Delay before a stream is opened again after a failure: the first one, and what it doubles to.
REOPEN_SECONDS = 1.0
REOPEN_SECONDS_MAX = 60.0
# A large value is read twice if its get was multiplexed. So after each large value, this many more gets bypass the
# stream, up to the maximum.
BYPASSES_PER_LARGE_VALUE = 8
BYPASSES_MAX = 256
# With this many single requests in progress, gets are multiplexed anyway: stalled gets must not take all connections.
SINGLE_GETS_MAX = 32
# nginx limits a request body to 1 MiB by default, so a stream through a proxy is replaced before that.
PROXIED_BYTES_MAX = 960 << 10

# `None` means that the request needs a connection of its own.
Delivery = Answer | Failure | None


@dataclass(slots=True)
class Call:
    """A request that waits for its response."""

    future: asyncio.Future[Delivery]
    head: bytes
    body: bytes
    ends_at: float
    received_before: int
    """The number of frames that the stream had received when the call began."""

    def deliver(self, delivery: Delivery) -> None:
        """Ends the call, unless it was cancelled or has timed out."""
        if not self.future.done():
            self.future.set_result(delivery)


class Multiplexer:
    """Decides whether a request to one node is multiplexed, and opens streams."""

    def __init__(self, origin: Origin, registry: set[Connection]) -> None:
        self._origin = origin
        self._registry = registry
        self._stream: MultiplexedStream | None = None
        self._reopen_seconds = 0.0
        self._reopens_at = 0.0
        self._bypasses = 0
        self.single_requests = 0
        """The number of key requests in progress on connections of their own."""

    def submit(self, request: Request, seconds: float) -> asyncio.Future[Delivery] | None:
        """Queues a single-key request. Returns `None` if it needs a connection of its own."""
        if self._bypasses and request.method == "GET" and self.single_requests < SINGLE_GETS_MAX:
            self._bypasses -= 1
            return None
        if len(request.body) > PART_BYTES_MAX:
            return None
        stream = self._stream
        if stream is None or stream.is_closed:
            stream = self._replace_stream()
        if stream is None or not stream.is_accepting:
            return None
        fields = [request.method, request.target, *chain.from_iterable(request.headers.items())]
        if self._origin.cluster_id:
            fields += ("KV-Cluster", self._origin.cluster_id)
        head = join_fields(fields, "\n")
        return stream.submit(head, request.body, seconds) if len(head) <= PART_BYTES_MAX else None

    def record_value(self, size: int) -> None:
        """Records the size of a value that was read on a connection of its own."""
        if size > PART_BYTES_MAX:
            self._bypasses = min(self._bypasses + BYPASSES_PER_LARGE_VALUE, BYPASSES_MAX)

    async def close(self) -> None:
        """Stops a stream that is still opening."""
        if self._stream:
            self._stream.opening.cancel()
            await asyncio.wait([self._stream.opening])

    def _replace_stream(self) -> MultiplexedStream | None:
        time = asyncio.get_running_loop().time()
        if self._stream:
            delay = min(max(2 * self._reopen_seconds, REOPEN_SECONDS), REOPEN_SECONDS_MAX)
            self._reopen_seconds = 0.0 if self._stream.has_opened else delay
            self._stream, self._reopens_at = None, time + self._reopen_seconds
        # A lone call gains nothing from a stream.
        if self.single_requests and time >= self._reopens_at:
            # After a failure, this attempt will probably fail too, so no call waits for it.
            may_queue = not self._reopen_seconds
            self._stream = MultiplexedStream(self._origin, self._registry, may_queue=may_queue)
        return self._stream


class MultiplexedStream:
    """One stream. It writes the requests of each iteration of the event loop together."""

    def __init__(self, origin: Origin, registry: set[Connection], *, may_queue: bool) -> None:
        self._origin = origin
        self._loop = asyncio.get_running_loop()
        self._connection: Connection | None = None
        self._queued: list[Call] = []
        self._in_flight: dict[int, Call] = {}
        """The written requests without a response, including those that were cancelled."""
        self._last_id = 0
        self._bytes_left = math.inf
        self._input = b""
        self._received = 0
        # One timer for the earliest deadline is far cheaper than a timer for each call.
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = math.inf
        self.has_opened = False
        self.is_accepting = may_queue
        self.is_closed = False
        """Whether the stream will never accept a request again."""
        self.opening = self._loop.create_task(self._open(registry))
        self.opening.add_done_callback(lambda _: None if self.has_opened else self._stop())

    def submit(self, head: bytes, body: bytes, seconds: float) -> asyncio.Future[Delivery]:
        """Queues a request."""
        loop = self._loop
        call = Call(loop.create_future(), head, body, loop.time() + seconds, self._received)
        if not self._queued and self.has_opened:
            loop.call_soon(self._flush)
        self._queued.append(call)
        if call.ends_at < self._timer_at:
            self._expire_at(call.ends_at)
        return call.future

    async def _open(self, registry: set[Connection]) -> None:
        ends_at, connection = self._loop.time() + OPEN_SECONDS, None
        queueing = self._loop.call_later(QUEUE_SECONDS, self._return_queued)
        try:
            connection = await Connection.open(self._origin, OPEN_SECONDS, registry)
            await connection.request(OPENING, ends_at - self._loop.time(), streams=True)
            await receive_ping(connection, ends_at)
            # A proxy may stop forwarding the request once the response has started.
            connection.transport.write(OPENING.body)
            await receive_ping(connection, ends_at)
            if not connection.parser.headers.keys().isdisjoint(("server", "via")):
                self._bytes_left = PROXIED_BYTES_MAX
            self.has_opened = self.is_accepting = True
            self._connection, connection.on_progress = connection, self._on_progress
            self._on_progress()
            self._flush()
        except OSError:
            pass
        finally:
            queueing.cancel()
            if connection and not self.has_opened:
                connection.close()

    def _flush(self, *, may_wait: bool = True) -> None:
        connection = self._connection
        if connection is None or self.is_closed or not self._queued:
            return
        if may_wait and not self._in_flight and connection.has_input:
            # The node may have closed the stream while the event loop was not running.
            self._loop.call_soon(lambda: self._flush(may_wait=False))
            return
        queued, self._queued = self._queued, []
        frames: list[bytes] = []
        for call in queued:
            if call.future.done() or len(self._in_flight) >= CALLS_MAX or self._bytes_left <= 0:
                call.deliver(None)
                continue
            self._last_id += 1
            self._in_flight[self._last_id] = call
            prefix = PREFIX.pack(REQUEST, self._last_id, len(call.head), len(call.body))
            frames += (prefix, call.head, call.body)
            self._bytes_left -= PREFIX.size + len(call.head) + len(call.body)
        if data := b"".join(frames):
            connection.transport.write(b"%x\r\n%b\r\n" % (len(data), data))
        if self._bytes_left <= 0:
            self._stop()

    def _on_progress(self) -> None:
        connection = self._connection
        assert connection is not None, "only an open stream is called"
        try:
            self._deliver(self._input + connection.parser.take())
        except (KeyError, ValueError):
            self._input = b""
            connection.close(ConnectionError("invalid frame in a multiplexed response"))
        if connection.error or connection.parser.is_complete:
            error = connection.error or ConnectionError("the node ended the stream")
            in_flight, self._in_flight = self._in_flight, {}
            for call in in_flight.values():
                call.deliver(failure_of(self._origin.node, error, was_sent=True))
            self._stop()
        elif self.is_closed:
            self._close_if_unused()

    def _deliver(self, data: bytes) -> None:
        """Delivers the complete frames, and keeps the rest."""
        start, self._input = 0, b""
        while len(data) - start >= PREFIX.size:
            kind, number, head_size, body_size = PREFIX.unpack_from(data, start)
            head_at = start + PREFIX.size
            body_at = head_at + head_size
            if body_at + body_size > len(data):
                break
            start = body_at + body_size
            self._received += 1
            if kind == RESPONSE:
                fields = iter(data[head_at:body_at].decode("latin-1").split("\n"))
                status, headers = int(next(fields)), dict(zip(fields, fields, strict=False))
                self._in_flight.pop(number).deliver(Answer(status, headers, data[body_at:start]))
            elif kind == TOO_LARGE:
                self._in_flight.pop(number).deliver(None)
            elif kind == GO_AWAY:
                for unread in [it for it in self._in_flight if it > number]:
                    self._in_flight.pop(unread).deliver(None)
                self._stop()
            else:
                raise ValueError(kind)
        self._input = data[start:]

    def _expire_at(self, time: float) -> None:
        if self._timer:
            self._timer.cancel()
        self._timer = self._loop.call_at(time, self._expire) if time < math.inf else None
        self._timer_at = time

    def _expire(self) -> None:
        time, earliest, is_silent = max(self._loop.time(), self._timer_at), math.inf, False
        for calls, was_sent in ((self._queued, False), (self._in_flight.values(), True)):
            for call in calls:
                if call.ends_at > time:
                    earliest = min(earliest, call.ends_at)
                else:
                    call.deliver(Failure(f"{self._origin.node}: timed out", was_sent))
                    is_silent |= was_sent and call.received_before == self._received
        self._expire_at(earliest)
        # The connection may be half-open, and would then fail every later call too.
        if is_silent or self.is_closed:
            self._stop()

    def _return_queued(self) -> None:
        queued, self._queued, self.is_accepting = self._queued, [], False
        for call in queued:
            call.deliver(None)

    def _stop(self) -> None:
        """Accepts no more requests, and closes the connection once no caller waits."""
        self.is_closed = True
        self._return_queued()
        self._close_if_unused()

    def _close_if_unused(self) -> None:
        if all(call.future.done() for call in self._in_flight.values()):
            self._expire_at(math.inf)
            if self._connection:
                self._connection.close()


async def receive_ping(connection: Connection, ends_at: float) -> None:
    """Waits for the echo of a ping. Raises `OSError` if anything else arrives."""
    parser, received = connection.parser, b""
    while len(received := received + parser.take()) < len(PING_FRAME) and not parser.is_complete:
        await connection.receive(ends_at)
    if parser.status != 200 or parser.is_complete or received != PING_FRAME:
        raise ConnectionError("the node does not multiplex")
