"""Sends concurrent single-key requests to a node on one upgraded connection.

No request is written before the node has responded with 101. A request is returned to its caller only if it has had no
effect.
"""

from __future__ import annotations

import asyncio
import math
import struct
from collections.abc import Callable
from dataclasses import dataclass

from .._core.effects import Queued, Send
from .._core.nodes import SILENCE_SECONDS, Activity, logger
from .._core.retries import Backoff
from .._core.wire import Answer, Failure, Request
from .common import BUFFER_BYTES, Origin, check_attempt, failure_of, join_fields, now
from .connection import Connection
from .parser import HEAD_BYTES_MAX

# A frame starts with its kind, its ID, and the lengths of its head and body.
PREFIX = struct.Struct(">BQHI")
REQUEST, RESPONSE, TOO_LARGE, GO_AWAY = 1, 2, 4, 5
# The node's limits: the size of a head or body, and the requests in progress on one stream.
PART_BYTES_MAX = 16 << 10
CALLS_MAX = 1024

OPENING = Request("GET", "/v1/multiplex", {"Connection": "upgrade", "Upgrade": "ringkv-multiplex"})
OPEN_SECONDS = 1.5
# The delay after a node or a proxy has declined a stream: the first one, and what it doubles to.
REOPEN_SECONDS = 1.0
REOPEN_SECONDS_MAX = 30.0
# A call that has waited this long for a full socket starts its timeout again.
QUEUED_SECONDS_MAX = 0.25
# The least time between two passes over the timeouts of a stream.
TIMER_SECONDS_MIN = 0.01

# A number means that the request needs a connection of its own. It is the size of the value, if that is known.
Delivery = Answer | Failure | Queued | int


@dataclass(slots=True)
class Call:
    """A request that waits for its response."""

    future: asyncio.Future[Delivery]
    head: bytes
    send: Send

    def deliver(self, delivery: Delivery) -> None:
        """Ends the call, unless it was cancelled or has timed out."""
        if not self.future.done():
            self.future.set_result(delivery)


class Multiplexer:
    """Opens and replaces the stream to one node."""

    def __init__(
        self, origin: Origin, registry: set[Connection], close_idle: Callable[[], None]
    ) -> None:
        self._origin = origin
        self._registry = registry
        self._close_idle = close_idle
        self._current: MultiplexedStream | None = None
        self._next: MultiplexedStream | None = None
        """The stream that is opening. It replaces the current stream without a pause."""
        self._backoff = Backoff(REOPEN_SECONDS, REOPEN_SECONDS_MAX)
        self._reopens_at = -math.inf

    def submit(self, send: Send) -> asyncio.Future[Delivery] | None:
        """Queues a single-key request. Returns `None` if it needs a connection of its own."""
        stream, request, time = self._current, send.request, send.began_at
        if stream and time - stream.activity.unanswered_since >= SILENCE_SECONDS:
            # The connection may be half-open, or lead to a hung node behind a load balancer.
            stream.stop()
        if stream is None or time >= stream.retires_at:
            stream = self._replace_stream(time, max(send.seconds, OPEN_SECONDS))
            if stream is None:
                return None
        fields = [request.method, request.target]
        for header in request.headers.items():
            fields += header
        if self._origin.cluster_id:
            fields += ("KV-Cluster", self._origin.cluster_id)
        head = join_fields(fields, "\n")
        return stream.submit(head, send) if len(head) <= PART_BYTES_MAX else None

    async def close(self) -> None:
        """Stops a stream that is still opening."""
        if stream := self._next:
            stream.opening.cancel()
            await asyncio.wait([stream.opening])

    def _replace_stream(self, time: float, seconds: float) -> MultiplexedStream | None:
        if (stream := self._next) and stream.opening.done():
            self._next = None
            if stream.is_open:
                if self._current:
                    self._current.retire()
                    # While the stream carries all calls, nothing else retires these connections.
                    self._close_idle()
                self._current, self._backoff.failures = stream, 0
            elif stream.was_declined or self._current:
                self._reopens_at = time + self._backoff.next_delay()
        if self._current and self._current.is_stopped:
            self._current = None
        is_due = not self._current or time >= self._current.retires_at
        if is_due and not self._next and time >= self._reopens_at:
            self._next = MultiplexedStream(self._origin, self._registry, seconds)
        # After a failure, the next stream will probably fail too, so no call waits for it.
        return self._current or (None if self._backoff.failures else self._next)


class MultiplexedStream:
    """One stream. It writes the requests of each iteration of the event loop together."""

    def __init__(self, origin: Origin, registry: set[Connection], seconds: float) -> None:
        self._origin = origin
        self._loop = asyncio.get_running_loop()
        self._connection: Connection | None = None
        self._queued: list[Call] = []
        self._in_flight: dict[int, Call] = {}
        """The written requests without a response, including those that were cancelled."""
        self._last_id = 0
        self._input = b""
        # One timer for the earliest timeout is far cheaper than a timer for each call.
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = math.inf
        self.activity = Activity()
        self.retires_at = math.inf
        self.was_declined = False
        self.is_stopped = False
        """Whether the stream will never accept a request again."""
        self.opening = self._loop.create_task(self._open(registry, seconds))
        self.opening.add_done_callback(lambda _: None if self.is_open else self.stop())

    @property
    def is_open(self) -> bool:
        """Whether the connection was upgraded. It may have closed since."""
        return self._connection is not None

    def submit(self, head: bytes, send: Send) -> asyncio.Future[Delivery]:
        """Queues a request."""
        call = Call(self._loop.create_future(), head, send)
        if not self._queued or self.activity.unanswered_since == math.inf:
            self.activity.record_call(send.began_at)
            self._origin.node.record_call(send.began_at)
            self._loop.call_soon(self._flush)
        self._queued.append(call)
        check_at = send.began_at + send.check_seconds
        if check_at < self._timer_at:
            self._expire_at(check_at)
        return call.future

    def retire(self) -> None:
        """Stops, and lets the queued calls move to the next stream."""
        self.stop(Queued())

    def stop(self, unsent: Delivery = 0) -> None:
        """Accepts no more requests, and closes the connection once no caller waits."""
        queued, self._queued = self._queued, []
        self.is_stopped, self.retires_at = True, -math.inf
        for call in queued:
            call.deliver(unsent)
        if all(call.future.done() for call in self._in_flight.values()):
            self._expire_at(math.inf)
            if self._connection:
                self._connection.close()

    async def _open(self, registry: set[Connection], seconds: float) -> None:
        connection = None
        try:
            connection = await Connection.open(self._origin, seconds, registry)
            first_frames = await upgrade(connection, self._origin)
            self._connection, self.activity = connection, connection.activity
            self.retires_at = connection.retires_at
            connection.feed, connection.on_progress = self._feed, self._on_progress
            connection.on_writable = self._on_writable
            connection.data_received(first_frames)
            self._flush()
        except OSError as error:
            failure = failure_of(self._origin.node.address, error, was_sent=False)
            logger.debug("not multiplexing calls to %s", failure.reason)
            self.was_declined = connection is not None
            self.stop(0 if connection and not isinstance(error, TimeoutError) else failure)
        finally:
            if connection and not self.is_open:
                connection.close()

    def _flush(self, *, may_wait: bool = True) -> None:
        connection = self._connection
        if connection is None or not self._queued:
            return
        if may_wait and not self._in_flight and connection.has_input:
            # The node may have closed the stream while the event loop was not running.
            self._loop.call_soon(lambda: self._flush(may_wait=False))
            return
        queued, in_flight = iter(self._queued), self._in_flight
        # A request that stays here instead of in a buffer can still fail as not applied.
        while not (connection.is_paused or connection.transport.is_closing()):
            frames, size = list[bytes](), 0
            for call in queued:
                if call.future.done() or len(in_flight) >= CALLS_MAX:
                    call.deliver(0)
                    continue
                self._last_id += 1
                in_flight[self._last_id], head, body = call, call.head, call.send.request.body
                frames += (PREFIX.pack(REQUEST, self._last_id, len(head), len(body)), head, body)
                if (size := size + len(head) + len(body)) >= BUFFER_BYTES:
                    break
            connection.transport.write(b"".join(frames))
            if size < BUFFER_BYTES:
                break
        self._queued = list(queued)

    def _on_writable(self) -> None:
        oldest = now() - QUEUED_SECONDS_MAX
        for call in self._queued:
            if call.send.began_at < oldest:
                call.deliver(Queued())
        self._flush()

    def _on_progress(self) -> None:
        if self._connection and (error := self._connection.error):
            in_flight, self._in_flight = self._in_flight, {}
            for call in in_flight.values():
                call.deliver(failure_of(call.send.node, error, was_sent=True))
            self.stop()
        elif self.is_stopped:
            self.stop()

    def _feed(self, data: bytes) -> None:
        try:
            self._deliver(self._input + data)
        except (KeyError, ValueError):
            raise ConnectionError("invalid frame in a multiplexed stream") from None

    def _deliver(self, data: bytes) -> None:
        """Delivers the complete frames, and keeps the rest."""
        start, call, in_flight = 0, None, self._in_flight
        while len(data) - start >= PREFIX.size:
            kind, number, head_size, body_size = PREFIX.unpack_from(data, start)
            head_at = start + PREFIX.size
            body_at = head_at + head_size
            if body_at + body_size > len(data):
                break
            start = body_at + body_size
            if kind == RESPONSE:
                fields = iter(data[head_at:body_at].decode("latin-1").split("\n"))
                status, headers = int(next(fields)), dict(zip(fields, fields, strict=False))
                (call := in_flight[number]).deliver(Answer(status, headers, data[body_at:start]))
                del in_flight[number]
            elif kind == TOO_LARGE:
                in_flight[number].deliver(int(data[head_at:body_at]))
                del in_flight[number]
            elif kind == GO_AWAY:
                for unread in [it for it in in_flight if it > number]:
                    in_flight.pop(unread).deliver(0)
                self.stop()
            else:
                raise ValueError(kind)
        self._input = data[start:]
        if call:
            for activity in (self.activity, self._origin.node):
                activity.newest_answered = max(activity.newest_answered, call.send.began_at)

    def _expire_at(self, time: float) -> None:
        if self._timer:
            self._timer.cancel()
        self._timer = self._loop.call_later(time - now(), self._expire) if time < math.inf else None
        self._timer_at = time

    def _expire(self) -> None:
        time, earliest = now(), math.inf
        for calls, was_sent in ((self._queued, False), (self._in_flight.values(), True)):
            for call in calls:
                send = call.send
                due = send.began_at + send.check_seconds
                if due <= time and not call.future.done():
                    due = check_attempt(send, self._origin.node, self.activity)
                if due > time:
                    earliest = min(earliest, due)
                else:
                    call.deliver(Failure(f"{send.node}: timed out", was_sent))
                    if was_sent and self.activity.progressed_at <= time - SILENCE_SECONDS:
                        self.is_stopped = True
        self._expire_at(max(earliest, time + TIMER_SECONDS_MIN))
        if self.is_stopped:
            self.stop()


async def upgrade(connection: Connection, origin: Origin) -> bytes:
    """Upgrades a connection, and returns the bytes after the response. Raises `OSError` unless that is a 101."""
    received, ends_at = bytearray(), now() + OPEN_SECONDS
    connection.feed = received.extend
    connection.write(origin.encode(OPENING))
    while b"\r\n\r\n" not in received and len(received) < HEAD_BYTES_MAX:
        await connection.receive(ends_at - now())
    head, end, rest = bytes(received).partition(b"\r\n\r\n")
    if not (end and head.startswith(b"HTTP/1.1 101")):
        raise ConnectionError(f"the response to `Upgrade` begins with {head[:12]!r}")
    return rest
