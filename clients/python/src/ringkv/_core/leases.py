"""Locks: a key that expires, created only if it is absent, and touched while it is needed."""

from __future__ import annotations

import math
from dataclasses import dataclass

from ..batch import Delete, Get, Key, Put, Touch
from ..errors import ConditionFailedError, LockTakenError, OutcomeUnknownError, RingkvError
from .call import call
from .effects import Sleep, Steps
from .nodes import Nodes
from .requests import key_request, value_in_answer
from .retries import Backoff

# Pause before somebody who waits looks at the lock again: the first one, and what it doubles to.
LOOK_SECONDS = 0.02
LOOK_SECONDS_MAX = 0.5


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
    _gives_up_at: float = 0.0

    @property
    def is_held(self) -> bool:
        """Whether nobody else can have the lock yet."""
        return self.nodes.clock() < self._ends_at

    @property
    def renews_in(self) -> float:
        """Seconds until the lock should be renewed: when a third of its time is over."""
        return max(LOOK_SECONDS_MAX / 4, self._ends_at - self.ttl * 2 / 3 - self.nodes.clock())

    def acquire(self, wait: float | None) -> Steps[None]:
        """Takes the lock as soon as it is free, or gives up after so many seconds."""
        self._gives_up_at = math.inf if wait is None else self.nodes.clock() + wait
        return self._take()

    def stop_waiting(self) -> None:
        """Has `acquire` end as soon as it knows whether it has the lock."""
        self._gives_up_at = -math.inf

    def _take(self) -> Steps[None]:
        backoff = Backoff(LOOK_SECONDS, LOOK_SECONDS_MAX)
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
            answer = yield from call(self.nodes, key_request(Get(self.key)), self.timeout)
            holder = value_in_answer(answer)
            if holder is None and error is None:
                continue
            if holder is not None and holder.data == self.owner:
                # An attempt whose answer was lost has taken effect.
                self.version = holder.version
                yield from self.renew()
                if self.is_held:
                    return
            if self.nodes.clock() >= self._gives_up_at:
                name = holder.data.decode(errors="replace") if holder else "nobody"
                raise error or LockTakenError(f"the lock is held by {name}; try again later")
            yield Sleep(min(backoff.next_delay(), max(self._gives_up_at - self.nodes.clock(), 0)))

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
