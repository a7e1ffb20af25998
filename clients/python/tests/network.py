"""Nodes on paper: they reply as told, and time passes only while somebody waits."""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, TypeAlias, TypeVar

from ringkv._core.effects import Effect, Listen, Pace, Send, Sleep, Steps, Stream
from ringkv._core.nodes import Nodes
from ringkv._core.wire import Answer, Failure, Request

T = TypeVar("T")
Reply: TypeAlias = Answer | Failure | Stream | bytes

REFUSED = Failure("connection refused", was_sent=False)
SILENT = Failure("no answer in time", was_sent=True)


@dataclass
class Network:
    """Gives one reply after the other, and remembers what was asked."""

    replies: list[Reply | Callable[[Request], Reply]]
    time: float = 0.0
    asked: list[Effect] = field(default_factory=list)

    def nodes(self, count: int = 3) -> Nodes:
        """Nodes with the names n1, n2 and so on."""
        nodes = Nodes([f"n{number + 1}" for number in range(count)], lambda: self.time)
        nodes.use("n1")
        return nodes

    def run(self, steps: Steps[T]) -> T:
        """Carries out a call."""
        reply: Reply | bool | None = None
        while True:
            try:
                effect = steps.send(reply)
            except StopIteration as end:
                result: T = end.value
                return result
            reply = True if isinstance(effect, Pace) else self._reply(effect)

    def _reply(self, effect: Effect) -> Reply | None:
        if isinstance(effect, Sleep):
            self.time += effect.seconds
            return None
        self.asked.append(effect)
        reply = self.replies.pop(0) if len(self.replies) > 1 else self.replies[0]
        if callable(reply):
            assert isinstance(effect, Send | Listen)
            reply = reply(effect.request)
        if reply is SILENT and isinstance(effect, Send | Listen):
            self.time += effect.seconds
        return reply

    @property
    def sent(self) -> list[Send]:
        """The requests."""
        return [effect for effect in self.asked if isinstance(effect, Send)]

    @property
    def order(self) -> list[str]:
        """Who was asked."""
        return [effect.node for effect in self.asked if isinstance(effect, Send | Listen)]


# Every node says this in every answer.
EPOCH = {"kv-ring-epoch": "1"}


def stored(version: int) -> Answer:
    """The answer to a write."""
    return Answer(204, EPOCH | {"etag": f'"{version}"'})


def value(data: bytes, version: int) -> Answer:
    """The answer to a read."""
    return Answer(200, EPOCH | {"etag": f'"{version}"', "content-type": "text/plain"}, data)


def refused(status: int, code: str, outcome: str, retry: str, **more: Any) -> Answer:
    """An answer with a problem."""
    document = {"status": status, "code": code, "detail": code, "outcome": outcome, "retry": retry}
    return Answer(status, EPOCH | {"retry-after": "1"}, json.dumps(document | more).encode())


NO_LEADER = refused(503, "no-leader", "not_applied", "safe")
UNKNOWN = refused(504, "outcome-unknown", "unknown", "same_idempotency_key")
TAKEN = refused(412, "precondition-failed", "not_applied", "read_first", etag='"7"')
FORBIDDEN = refused(403, "forbidden", "not_applied", "no")
ABSENT = refused(404, "not-found", "not_applied", "no")
