"""The loop around a request: choose a node, send, and decide whether to send again.

- Every request may be sent again: reads change nothing, and a write carries an `Idempotency-Key`, under which the
  cluster executes it once and repeats the first answer.
- So a request goes from node to node until something definite is known, or the time is over.
- A write is reported as unavailable only if no node can have executed it; otherwise its outcome is unknown.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from ..errors import (
    AccessError,
    ConditionFailedError,
    OutcomeUnknownError,
    RefusedError,
    RingkvError,
    UnavailableError,
)
from .effects import Queued, Send, Sleep, Steps
from .idempotency import Idempotency
from .wire import Answer, Failure, Problem, Request

# Time for one attempt, and for each MiB that is sent. Then another node is asked.
ATTEMPT_SECONDS = 1.5
SECONDS_PER_BYTE = 1 / (1 << 20)
# Pause after all nodes have failed: the first one, and what it doubles to.
PAUSE_SECONDS = 0.01
PAUSE_SECONDS_MAX = 0.25
# With less time left, or a fifth of the call, nothing is sent again: an answer that came too late would make "unknown"
# of a write that surely had no effect.
LAST_SECONDS = 0.5
# A node's timeout ends this much before the attempt's, or a tenth of it, so that its error still arrives.
RESPONSE_SECONDS = 0.25
# Refusals that every node would repeat for now.
ALIKE_ELSEWHERE = {"rate-limited", "overloaded"}
# Refusals that are decided where a write is executed: they also speak for earlier attempts under the same name.
DECIDED = {"precondition-failed", "not-a-number", "overflow", "value-too-large"}
WRITE_ADVICE = "the write may have been applied, so read the key before you write it again"


class Nodes:
    """The nodes that a client knows. It stays with one until that fails; each client begins with any of them."""

    def __init__(self, addresses: Sequence[str], clock: Callable[[], float]) -> None:
        self.clock = clock
        self.addresses = tuple(dict.fromkeys(addresses))
        self._first = random.randrange(len(self.addresses))

    def __len__(self) -> int:
        return len(self.addresses)

    def choose(self, failed: set[str]) -> str:
        """The node in use, or the next one that has not failed."""
        if not failed:
            return self.addresses[self._first]
        in_turn = self.addresses[self._first :] + self.addresses[: self._first]
        return next(node for node in in_turn if node not in failed)

    def use(self, node: str) -> None:
        """Stays with this node from now on."""
        self._first = self.addresses.index(node)

    def leave(self, node: str) -> None:
        """Begins with the next node from now on, also if the call has no time left to ask it."""
        if self.addresses[self._first] == node:
            self._first = (self._first + 1) % len(self)


@dataclass(slots=True)
class Attempts:
    """What is known of a call that has not succeeded yet."""

    idempotency: Idempotency | None
    """Set for writes only."""
    may_have_taken_effect: bool = False
    last: Problem | None = None

    @property
    def is_write(self) -> bool:
        """Whether an attempt can change data."""
        return self.idempotency is not None

    def note(self, problem: Problem) -> None:
        """Remembers how an attempt failed. What a node said outweighs that others were silent."""
        is_silence = problem.code == "no-answer"
        if self.last is None or not is_silence or self.last.code == problem.code:
            self.last = problem
        self.may_have_taken_effect |= problem.outcome == "unknown" and self.is_write

    def error(self) -> RingkvError:
        """What to report of the last attempt, and of those before it."""
        assert self.last is not None, "a call ends without an attempt that failed"
        if self.idempotency and self.may_have_taken_effect and self.last.code not in DECIDED:
            return unknown(self.last, self.idempotency)
        return refusal(self.last)


def unknown(problem: Problem, idempotency: Idempotency) -> OutcomeUnknownError:
    """The error for a write that may have taken effect."""
    advice = WRITE_ADVICE
    key = idempotency.key if idempotency.is_public else None
    if key:
        advice += f", or retry with idempotency_key={key!r}"
        advice += f" within {idempotency.window} s of the first attempt"
    return OutcomeUnknownError(
        f"{problem.detail}: {advice}", code=problem.code, idempotency_key=key
    )


def refusal(problem: Problem) -> RingkvError:
    """The error for a call that had no effect."""
    place = "" if problem.operation is None else f"operation {problem.operation}: "
    detail, code = place + problem.detail.removeprefix(place), problem.code
    if code == "no-answer":
        detail = f"no node responded in time: {detail}"
    if code == "precondition-failed":
        message = f"{detail}; the condition failed, so nothing was written"
        return ConditionFailedError(message, version=problem.version, operation=problem.operation)
    if code in ("unauthenticated", "forbidden"):
        return AccessError(f"{detail}; `kvctl token ls` lists each token's permissions", code=code)
    if problem.outcome == "unknown" or problem.retry == "safe":
        hint = f"; see `{problem.hint}`" if problem.hint else ""
        return UnavailableError(
            f"{detail}; try again later{hint}", code=code, partition=problem.partition
        )
    return RefusedError(f"{detail} ({code})", code=code)


def call(nodes: Nodes, request: Request, timeout: float) -> Steps[Answer]:
    """Sends a request until it is answered."""
    ends_at = nodes.clock() + timeout
    attempt_seconds = ATTEMPT_SECONDS + len(request.body) * SECONDS_PER_BYTE
    if request.is_wide:
        attempt_seconds = max(attempt_seconds, timeout / 2)
    attempts, pause = Attempts(request.idempotency), PAUSE_SECONDS
    failed: set[str] = set()
    while True:
        node = nodes.choose(failed)
        left = max(ends_at - nodes.clock(), 0.001)
        # The last attempt gets all that is left.
        seconds = attempt_seconds if left > 1.5 * attempt_seconds else left
        send = Send(node, bound(request, seconds, timeout), seconds)
        reply: Answer | Failure | Queued = yield send
        if isinstance(reply, Queued):
            # After an attempt, the idempotency window is running, so the deadline must not move.
            if attempts.last is None:
                ends_at += reply.seconds
            elif nodes.clock() + min(LAST_SECONDS, timeout / 5) > ends_at:
                raise attempts.error()
            continue
        problem = Problem.in_reply(reply)
        if problem is None:
            assert isinstance(reply, Answer), "silence is a problem"
            nodes.use(node)
            reply.after_silence = attempts.may_have_taken_effect
            return reply
        attempts.note(problem)
        if not problem.is_open:
            raise attempts.error()
        wait = 0.0
        is_alike = problem.code in ALIKE_ELSEWHERE
        if not is_alike:
            failed.add(node)
            nodes.leave(node)
        if is_alike or len(failed) == len(nodes):
            wait = max(problem.retry_after, pause * random.uniform(0.5, 1))
            pause = min(2 * pause, PAUSE_SECONDS_MAX)
        if len(failed) == len(nodes):
            failed.clear()
        if nodes.clock() + wait + min(LAST_SECONDS, timeout / 5) > ends_at:
            raise attempts.error()
        if wait:
            yield Sleep(wait)


def bound(request: Request, seconds: float, timeout: float) -> Request:
    """Says how long the client waits, so that the node can tell in time what is wrong, and how long it may repeat."""
    node_seconds = seconds - min(RESPONSE_SECONDS, seconds / 10)
    headers = {**request.headers, "KV-Timeout-Ms": str(max(1, int(node_seconds * 1000)))}
    if request.idempotency:
        headers |= request.idempotency.headers(timeout)
    return Request(
        request.method, request.target, headers, request.body, request.idempotency, request.is_wide
    )
