"""Locks: a key that expires, created only if it is absent, and touched while it is needed."""

from __future__ import annotations

import json
import math
from dataclasses import dataclass

from ..batch import Delete, Get, Key, Put, Touch
from ..errors import ConditionFailedError, LockTakenError, OutcomeUnknownError, RingkvError
from ..values import Value
from .call import ATTEMPT_SECONDS, bound, call
from .effects import Queued, Send, Sleep, Steps
from .nodes import Nodes
from .requests import key_request, value_in_answer
from .retries import Backoff
from .wire import Answer, Failure, Request, as_bytes, to_base64

# The first and the longest pause of a waiter that cannot queue. The second also limits a long poll.
POLL_SECONDS = 0.02
POLL_SECONDS_MAX = 0.5


@dataclass
class Lease:
    """A lock as one client sees it.

    It counts as held until `ttl` after the last request that set its time was sent. The cluster counts from when it
    executed that request, so while clocks run alike, the lease ends here first.
    """

    nodes: Nodes
    key: Key
    owner: bytes
    """Tells this holder from all others."""
    ttl: float
    timeout: float
    version: int = 0
    """The version of the key, which no later holder has: the fencing token."""
    _ends_at: float = 0.0
    _waiting_since: float = 0.0
    _gives_up_at: float = 0.0

    @property
    def is_held(self) -> bool:
        """Whether nobody else can have the lock yet."""
        return self.nodes.clock() < self._ends_at

    @property
    def renews_in(self) -> float:
        """Seconds until the lock should be renewed: when a third of its time is over."""
        return max(POLL_SECONDS_MAX / 4, self._ends_at - self.ttl * 2 / 3 - self.nodes.clock())

    def acquire(self, wait: float | None) -> Steps[None]:
        """Takes the lock as soon as it is free, or gives up after so many seconds."""
        self._waiting_since = self.nodes.clock()
        self._gives_up_at = math.inf if wait is None else self._waiting_since + wait
        return self._take()

    def stop_waiting(self) -> None:
        """Has `acquire` end as soon as it knows whether it has the lock."""
        self._gives_up_at = -math.inf

    @property
    def _seconds_left(self) -> float:
        return max(self._gives_up_at - self.nodes.clock(), 0)

    def _take(self) -> Steps[None]:
        with self.nodes.locks.waiting(self.owner):
            if self.nodes.locks.should_queue(as_bytes(self.key), self.nodes.clock()):
                if self.nodes.locks.may_queue(self.owner):
                    yield from self._wait_in_queue()
                else:
                    yield from self._wait_until_free(Backoff(POLL_SECONDS, POLL_SECONDS_MAX))
            yield from self._create_when_free()

    def _create_when_free(self) -> Steps[None]:
        backoff = Backoff(POLL_SECONDS, POLL_SECONDS_MAX)
        while True:
            sent_at = self.nodes.clock()
            error: RingkvError | None = None
            try:
                put = Put(self.key, self.owner, ttl=self.ttl, if_absent=True)
                answer = yield from call(self.nodes, key_request(put), self.timeout)
                self.version, self._ends_at = answer.version, sent_at + self.ttl
                return
            except ConditionFailedError:
                pass
            except OutcomeUnknownError as unknown:
                error = unknown

            holder = yield from self._holder()
            if holder is None and error is None:
                continue
            if holder is not None and holder.data == self.owner:
                # An attempt whose answer was lost has taken effect.
                self.version = holder.version
                yield from self.renew()
                if self.is_held:
                    return

            if not self._seconds_left:
                name = holder.data.decode(errors="replace") if holder else "nobody"
                raise error or LockTakenError(f"the lock is held by {name}; try again later")

            if error:
                # That write may still take the lock, which the queue would not report.
                yield Sleep(min(backoff.next_delay(), self._seconds_left))
            else:
                yield from self._wait_until_free(backoff)

    def _holder(self) -> Steps[Value | None]:
        answer = yield from call(self.nodes, key_request(Get(self.key)), self.timeout)
        return value_in_answer(answer)

    def _wait_until_free(self, backoff: Backoff) -> Steps[None]:
        """Waits without writing, until the next attempt may succeed or is the last."""
        while not (yield from self._wait_in_queue()):
            yield Sleep(min(backoff.next_delay(), self._seconds_left))

            holder = yield from self._holder()
            if holder is None or holder.data == self.owner:
                return

    def _wait_in_queue(self) -> Steps[bool]:
        """Waits for this waiter's turn or its deadline. Returns `False` if the queue is unavailable."""
        locks = self.nodes.locks

        while self._seconds_left:
            if not locks.may_queue(self.owner):
                return False

            reply = yield from self._poll_queue()
            if not isinstance(reply, Answer) or reply.status != 200:
                locks.note(as_bytes(self.key), self.nodes.clock(), is_contended=False)
                return False

            turn = json.loads(reply.body)
            locks.note(as_bytes(self.key), self.nodes.clock(), is_contended=turn["contended"])
            if turn["your_turn"]:
                break
        return True

    def _poll_queue(self) -> Steps[Answer | Failure | Queued]:
        """Sends one request. It needs no retries, because a failure leads to an ordinary read."""
        now = self.nodes.clock()
        waited_ms = int(1000 * (now - self._waiting_since))
        wait_ms = math.ceil(1000 * min(POLL_SECONDS_MAX, self._seconds_left))
        query = f"key_b64={to_base64(as_bytes(self.key))}&waited_ms={waited_ms}&wait_ms={wait_ms}"

        seconds = min(ATTEMPT_SECONDS, self.timeout)
        request = bound(Request("GET", f"/v1/watch/lock?{query}"), seconds)
        node = self.nodes.choose(set(), now)
        send = Send(node.address, request, seconds, now, now + seconds)

        reply: Answer | Failure | Queued = yield send
        if isinstance(reply, Answer):
            node.unanswered_since = math.inf
        return reply

    def renew(self) -> Steps[None]:
        """Extends the lock by its whole time, or finds out that it is lost. May fail without harm until it ends."""
        sent_at = self.nodes.clock()
        touch = Touch(self.key, self.ttl, if_version=self.version)
        try:
            answer = yield from call(self.nodes, key_request(touch), self.timeout)
        except ConditionFailedError:
            self._ends_at = 0.0
        except RingkvError:
            pass
        else:
            self._ends_at = 0.0 if answer.status == 404 else sent_at + self.ttl

    def release(self) -> Steps[bool]:
        """Gives the lock back, and says whether nobody else had it until now."""
        was_held, self._ends_at = self.is_held, 0.0
        delete = Delete(self.key, if_version=self.version)
        try:
            yield from call(self.nodes, key_request(delete), self.timeout)
        except ConditionFailedError:
            return False
        except RingkvError:
            # It expires by itself.
            return was_held
        return True
