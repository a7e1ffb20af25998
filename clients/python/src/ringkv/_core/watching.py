"""Watching keys: a stream of events that goes on by itself on another node."""

from __future__ import annotations

import json
from collections import deque
from dataclasses import dataclass, field, replace
from typing import TypeGuard, get_args

from ..batch import Key
from ..errors import UnavailableError
from ..values import Event, EventKind
from .call import ATTEMPT_SECONDS, PAUSE_SECONDS, Nodes, bound, call, refusal
from .effects import Listen, Receive, Sleep, Steps, Stream
from .requests import Listing
from .wire import Answer, Failure, Problem, Request, as_bytes, bytes_in, to_base64

# A node says something at least every ten seconds.
SILENCE_SECONDS = 25.0
PAUSE_SECONDS_MAX = 1.0


@dataclass
class Watcher:
    """The state of a watch."""

    nodes: Nodes
    prefix: Key
    values: bool
    timeout: float
    token: str | None
    """Covers all events before the one that was returned last."""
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
    _ready: deque[Event | str] = field(default_factory=deque)
    _listing: Listing | None = None
    _failed: set[str] = field(default_factory=set)
    _pause: float = PAUSE_SECONDS

    def __post_init__(self) -> None:
        self._newest_token = self.token

    def start(self) -> Steps[None]:
        """Waits until nothing that happens from now on is missed. Fails if that takes longer than the timeout."""
        ends_at = self.nodes.clock() + self.timeout
        while not self._has_begun:
            yield from self._advance(ends_at)
            self._has_begun = bool(self._listing or (self._stream and self._newest_token))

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
            told = self._ready.popleft()
            if isinstance(told, Event):
                return told
            self.token = told

    def _advance(self, ends_at: float | None) -> Steps[None]:
        if self._listing:
            yield from self._list(self._listing)
        elif self._stream:
            yield from self._receive(self._stream)
        else:
            yield from self._open(ends_at)

    def _open(self, ends_at: float | None) -> Steps[None]:
        """Asks a node for what has happened since the token."""
        node = self.nodes.choose(self._failed)
        query = f"prefix_b64={to_base64(as_bytes(self.prefix))}&values={str(self.values).lower()}"
        token = self._newest_token or ""
        if token and self._anchor:
            token = f"{token.partition('.')[0]}.{self._anchor}"
        headers = {"KV-Partial-Resume": "true"}
        request = Request("POST", f"/v1/watch?{query}", headers=headers, body=as_bytes(token))
        seconds = max(ATTEMPT_SECONDS, self.timeout / 2)
        request = bound(self._pinned(request), seconds, self.timeout)
        reply: Stream | Answer | Failure = yield Listen(node, request, seconds, SILENCE_SECONDS)
        if isinstance(reply, Stream) or (isinstance(reply, Answer) and reply.status == 410):
            self._cluster = self._cluster or reply.headers.get("kv-cluster", "").partition(".")[0]
        if isinstance(reply, Stream):
            self.nodes.use(node)
            self._stream, self._text = reply, bytearray()
            self._failed.clear()
            return
        problem = Problem.in_reply(reply)
        assert problem is not None, "a watch that is accepted is a stream"
        if problem.code == "token-too-old":
            self._newest_token = problem.token
            self._seen.clear()
            self._anchor = None
            self._ready.append(Event("restart", b"", 0))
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
        yield Sleep(self._pause)
        self._pause = min(2 * self._pause, PAUSE_SECONDS_MAX)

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
            yield from self._wait()
            return
        self._pause = PAUSE_SECONDS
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
            self._newest_token = json.loads(fields["data"])["token"]
            self._anchor = None
            self._ready.append(self._newest_token)
        elif is_event(kind):
            change = json.loads(fields["data"])
            partition, version = change["partition"], change["version"]
            if version > self._seen.get(partition, 0):
                self._seen[partition] = version
                self._anchor = change.get("anchor")
                key, value = bytes_in(change, "key"), bytes_in(change, "value")
                self._ready.append(Event(kind, key or b"", version, value))


def is_event(kind: str) -> TypeGuard[EventKind]:
    """Whether this version knows the event. Newer nodes may send others."""
    return kind in get_args(EventKind)
