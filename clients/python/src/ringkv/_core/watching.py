"""Watching keys: a stream of events that goes on by itself on another node."""

from __future__ import annotations

import json
import math
from collections import deque
from dataclasses import dataclass, field, replace
from typing import Any, TypeGuard, get_args

from ..batch import Key
from ..errors import UnavailableError
from ..values import Event, EventKind
from .call import ATTEMPT_SECONDS, PAUSE_SECONDS, bound, call, refusal
from .effects import Listen, Receive, Sleep, Steps, Stream
from .nodes import Nodes, logger
from .requests import Listing
from .retries import Backoff
from .wire import Answer, Failure, Problem, Request, as_bytes, bytes_in, to_base64

# A node that has promised a `progress` event every second is considered hung after this long.
SILENCE_SECONDS = 6.0
PAUSE_SECONDS_MAX = 1.0
# How much faster than a node's clock the client's clock may run.
DRIFT = 1.001
# A longer delay of an event is not attributed to drift: that would hide a caller that stays behind.
DRIFT_DELAY_SECONDS_MAX = 1.0


@dataclass(frozen=True)
class Progress:
    """A `progress` event."""

    token: str | None
    complete_at: float
    """Every write that was acknowledged before this time on the client's clock precedes the event."""
    behind: tuple[int, ...]
    unavailable: tuple[int, ...]


@dataclass
class Watcher:
    """The state of a watch."""

    nodes: Nodes
    prefix: Key
    values: bool
    timeout: float
    token: str | None
    """Covers all events before the one that was returned last."""
    all_events: bool = False
    behind: tuple[int, ...] = ()
    unavailable: tuple[int, ...] = ()
    _complete_at: float = -math.inf
    # The stream's last `elapsed_ms`, and the local time that corresponds to it.
    _stream_clock: tuple[int, float] = (0, 0.0)
    _node: str = ""
    _newest_token: str | None = None
    # The cluster that responded first. Another one at the same addresses rejects the watch.
    _cluster: str = ""
    _has_begun: bool = False
    _is_closed: bool = False
    _stream: Stream | None = None
    _text: bytearray = field(default_factory=bytearray)
    # The newest version seen in each partition. After an interruption events come again, even after a token if their
    # partition was unavailable.
    _seen: dict[int, int] = field(default_factory=dict)
    # Of the last event since the newest token: by it, the cluster can tell whether it has lost that event.
    _anchor: str | None = None
    # Events, and the tokens between them.
    _ready: deque[Event | Progress] = field(default_factory=deque)
    _listing: Listing | None = None
    _failed: set[str] = field(default_factory=set)
    _backoff: Backoff = field(default_factory=lambda: Backoff(PAUSE_SECONDS, PAUSE_SECONDS_MAX))

    def __post_init__(self) -> None:
        self._newest_token = self.token

    @property
    def age(self) -> float:
        """Seconds since the last time that the returned events are known to cover."""
        return self.nodes.clock() - self._complete_at

    @property
    def is_connected(self) -> bool:
        """Whether a stream is open."""
        return self._stream is not None and not self._is_closed

    @property
    def has_event(self) -> bool:
        """Whether `next` would return without waiting."""
        return self._has_begun and bool(self._ready) and isinstance(self._ready[0], Event)

    def disconnect(self) -> Stream | None:
        """Makes the watch resume on a new stream. The old stream is to be closed."""
        stream, self._stream = self._stream, None
        return stream

    def start(self) -> Steps[None]:
        """Waits until nothing that happens from now on is missed. Fails if that takes longer than the timeout."""
        ends_at = self.nodes.clock() + self.timeout
        while not (self._has_begun or self._is_closed):
            yield from self._advance(ends_at)
            self._has_begun = bool(self._listing or (self._stream and self._newest_token))
            while self._ready and isinstance(first := self._ready[0], Progress):
                self._ready.popleft()
                self._reach(first)

    def close(self) -> Stream | None:
        """Ends the watch. The stream is to be closed."""
        self._is_closed = True
        return self._stream

    def next(self) -> Steps[Event | None]:
        """The next event; `None` once the watch is closed. No outage ends a watch that has begun."""
        yield from self.start()
        while True:
            while not self._ready and not self._is_closed:
                yield from self._advance(None)
            if self._is_closed:
                return None
            item = self._ready.popleft()
            if isinstance(item, Event):
                return item
            self._reach(item)

    def _reach(self, progress: Progress) -> None:
        """Takes a `progress` event, once the caller has handled all earlier events."""
        self.token, self.behind = progress.token or self.token, progress.behind
        self.unavailable = progress.unavailable
        self._complete_at = max(self._complete_at, progress.complete_at)

    def _advance(self, ends_at: float | None) -> Steps[None]:
        if self._listing:
            yield from self._list(self._listing)
        elif self._stream:
            yield from self._receive(self._stream)
        else:
            yield from self._open(ends_at)

    def _open(self, ends_at: float | None) -> Steps[None]:
        """Asks a node for what has happened since the token."""
        chosen = self.nodes.choose(self._failed, self.nodes.clock())
        node = chosen.address
        query = f"prefix_b64={to_base64(as_bytes(self.prefix))}&values={str(self.values).lower()}"
        if self.all_events:
            query += "&all=true"
        token = self._newest_token or ""
        if token and self._anchor:
            token = f"{token.partition('.')[0]}.{self._anchor}"
        headers = {"KV-Partial-Resume": "true", "KV-Progress-Interval-Ms": "1000"}
        request = Request("POST", f"/v1/watch?{query}", headers=headers, body=as_bytes(token))
        seconds = max(ATTEMPT_SECONDS, self.timeout / 2)
        request = bound(self._pinned(request), seconds)
        self._stream_clock = (0, self.nodes.clock())
        reply: Stream | Answer | Failure = yield Listen(node, request, seconds, SILENCE_SECONDS)
        if isinstance(reply, Failure):
            self.nodes.leave(chosen, reply.reason, is_silent=True)
        if isinstance(reply, Stream) or (isinstance(reply, Answer) and reply.status == 410):
            self._cluster = self._cluster or reply.headers.get("kv-cluster", "").partition(".")[0]
        if isinstance(reply, Stream):
            self._stream, self._text, self._node = reply, bytearray(), node
            self._failed.clear()
            return
        problem = Problem.in_reply(reply)
        assert problem is not None, "a watch that is accepted is a stream"
        if problem.code == "token-too-old":
            self._newest_token = problem.token
            self._seen.clear()
            self._anchor = None
            self._complete_at = -math.inf
            self._ready.append(Event("restart", b"", 0, rolled_back=problem.rolled_back))
            self._listing = Listing(self.prefix, keys_only=not self.values)
            return
        if not problem.is_open or (ends_at is not None and self.nodes.clock() > ends_at):
            raise refusal(problem)
        self._failed.add(node)
        if len(self._failed) == len(self.nodes):
            self._failed.clear()
            yield from self._wait()

    def _pinned(self, request: Request) -> Request:
        if not self._cluster:
            return request
        return replace(request, headers={**request.headers, "KV-Cluster": self._cluster})

    def _wait(self) -> Steps[None]:
        yield Sleep(self._backoff.next_delay())

    def _list(self, listing: Listing) -> Steps[None]:
        """Tells which keys there are, after changes that are not known any more."""
        try:
            answer = yield from call(self.nodes, self._pinned(listing.request()), self.timeout)
        except UnavailableError:
            yield from self._wait()
            return
        keys, self._listing = listing.read(answer)
        for listed in keys:
            value = listed.value.data if listed.value else None
            self._ready.append(Event("have", listed.key, listed.version, value))

    def _receive(self, stream: Stream) -> Steps[None]:
        """Waits for the next piece, and takes the events that are complete."""
        data: bytes = yield Receive(stream)
        if not data:
            self._stream = None
            # The node has failed or is cut off, so the others go first.
            if not self._is_closed:
                logger.info("a watch has lost its stream from %s, and reconnects", self._node)
            if len(self.nodes) > 1:
                self._failed.add(self._node)
            yield from self._wait()
            return
        self._backoff.failures = 0
        start = max(len(self._text) - 1, 0)
        self._text += data
        if self._text.find(b"\n\n", start) < 0:
            return
        *texts, self._text = self._text.split(b"\n\n")
        for text in texts:
            self._understand(text.decode())

    def _understand(self, text: str) -> None:
        """Takes a server-sent event: lines of the form `name: value`."""
        fields = dict(line.split(": ", 1) for line in text.split("\n") if ": " in line)
        kind = fields.get("event", "")
        if kind == "progress":
            progress = self._progress(json.loads(fields["data"]))
            if progress.token:
                self._newest_token, self._anchor = progress.token, None
            self._ready.append(progress)
        elif is_event(kind):
            change = json.loads(fields["data"])
            partition, version = change["partition"], change["version"]
            if version > self._seen.get(partition, 0):
                key, value = bytes_in(change, "key"), bytes_in(change, "value")
                self._ready.append(Event(kind, key or b"", version, value, partition))
                self._seen[partition], self._anchor = version, change.get("anchor")

    def _progress(self, data: dict[str, Any]) -> Progress:
        """Dates an event by the node's `elapsed_ms`, since it may have waited in buffers for a slow caller."""
        last_ms, last_time = self._stream_clock
        elapsed_ms, age_ms = data.get("elapsed_ms", last_ms), data.get("age_ms")
        now, passed = self.nodes.clock(), (elapsed_ms - last_ms) / 1000
        drift = DRIFT if now - last_time - passed < DRIFT_DELAY_SECONDS_MAX else 1.0
        sent_at = min(last_time + passed * drift, now)
        self._stream_clock = (elapsed_ms, sent_at)
        complete_at = -math.inf if age_ms is None else sent_at - age_ms / 1000
        behind, unavailable = tuple(data.get("behind", ())), tuple(data.get("unavailable", ()))
        return Progress(data.get("token"), complete_at, behind, unavailable)


def is_event(kind: str) -> TypeGuard[EventKind]:
    """Whether this version knows the event. Newer nodes may send others."""
    return kind in get_args(EventKind)
