"""Decides when a client's bulk calls start: a congestion window over their cost.

- A call starts if its cost fits into the window, or if no other call counts.
- The window is the cost that the cluster completes within a target time.
- A call that takes far longer than expected is stalled, and stops counting. It may wait for one sick partition.
- The timeout of a waiting call restarts whenever a bulk call gets a definite result. It never restarts after the call
  has started, so the idempotency window covers all attempts.

The pacer reads no clock and holds no lock. Its methods return the tickets whose callers must be woken.
"""

from __future__ import annotations

import enum
import math
from collections import OrderedDict, deque
from dataclasses import dataclass

# One full batch, which a sequence of calls would send too.
WINDOW_INITIAL = 1000
WINDOW_MAX = 32_000
# Each running call has a connection, even if it is stalled.
CALLS_MAX = 100
# The target is a multiple of the duration without a queue, so that distance does not shrink the window.
TARGET_FACTOR = 2.5
TARGET_SECONDS_MIN = 0.25
# Nodes shed requests that queue for longer than about this time, or this share of the call's timeout.
TARGET_SECONDS_MAX = 1.0
TARGET_SHARE_MAX = 0.2
# A call is stalled after this multiple of the target, or of the last call's duration if that is longer.
STALL_FACTOR = 2
# With less of its timeout left, a call does not start: its outcome would probably be unknown.
START_SHARE_MIN = 0.25
# Measurements expire after this time without a bulk call.
IDLE_SECONDS = 10.0
UNRESOLVED_KEYS_MAX = 1000


class Outcome(enum.Enum):
    """How a bulk call has ended."""

    EXECUTED = enum.auto()
    """Every operation has a definite result, so the duration measures the cluster."""
    REJECTED = enum.auto()
    """The call has failed for good, for example because of a condition."""
    UNRESOLVED = enum.auto()
    """The call has timed out or was cancelled."""


@dataclass(eq=False, slots=True)
class Ticket:
    """One bulk call."""

    cost: int
    timeout: float
    ends_at: float
    """The call's deadline, which is final once the call has started."""
    idempotency_key: str | None = None
    outcome: Outcome = Outcome.UNRESOLVED
    is_retry: bool = False
    """Whether an earlier call has started the idempotency window."""


@dataclass(frozen=True, slots=True)
class Running:
    """A call that has started."""

    started_at: float
    stalls_at: float
    load: int
    """The cost that counted when the call started, including its own."""


class Pacer:
    """The bulk calls of one client."""

    def __init__(self) -> None:
        self._waiting: OrderedDict[Ticket, None] = OrderedDict()
        self._late: dict[Ticket, None] = {}
        """Waiting calls with too little time left to start, until their timeouts restart."""
        self._running: dict[Ticket, Running] = {}
        self._stalled: dict[Ticket, Running] = {}
        self._unresolved_keys: deque[str] = deque(maxlen=UNRESOLVED_KEYS_MAX)
        self._window: float = WINDOW_INITIAL
        self._base_seconds = math.inf
        self._last_seconds = 0.0
        self._progressed_at = -math.inf
        self._prefers_newest = False

    def enqueue(self, ticket: Ticket, now: float) -> None:
        """Adds a call. Its caller alternates `advance` and waiting, and always ends with `finish`."""
        if not self._running and now - self._progressed_at > IDLE_SECONDS:
            self._reset_window()
            self._last_seconds = 0.0

        self._waiting[ticket] = None
        ticket.is_retry = ticket.idempotency_key in self._unresolved_keys
        if ticket.is_retry:
            self._waiting.move_to_end(ticket, last=False)

    def advance(self, now: float) -> list[Ticket]:
        """Starts the calls whose turn has come."""
        self._detect_stalls(now)

        woken = []
        while ticket := self._next_waiter():
            if self.deadline(ticket) - now < ticket.timeout * START_SHARE_MIN:
                self._late[ticket] = None
            elif self._fits(ticket):
                self._start(ticket, now)
                woken.append(ticket)
            else:
                break
            del self._waiting[ticket]

        # The oldest waiter keeps the timer for the next stall, which may have changed.
        if oldest := self._oldest_waiter():
            woken.append(oldest)
        return woken

    def finish(self, ticket: Ticket, now: float) -> list[Ticket]:
        """Removes a call, whether or not it has started."""
        self._waiting.pop(ticket, None)
        self._late.pop(ticket, None)
        running = self._running.pop(ticket, None) or self._stalled.pop(ticket, None)
        if running:
            self._record_outcome(ticket, running, now)
        return self.advance(now)

    def has_started(self, ticket: Ticket) -> bool:
        """Whether a call may send its requests."""
        return ticket in self._running or ticket in self._stalled

    def deadline(self, ticket: Ticket) -> float:
        """Returns when a waiting call fails, unless another call gets a result first."""
        if ticket.is_retry:
            return ticket.ends_at
        return max(ticket.ends_at, self._progressed_at + ticket.timeout)

    def wakes_at(self, ticket: Ticket) -> float:
        """Returns when a waiting call must call `advance`, even if it is not woken."""
        times = [self.deadline(ticket)]
        if ticket is self._oldest_waiter():
            times += [it.stalls_at for it in self._running.values()]
        return min(times)

    def _oldest_waiter(self) -> Ticket | None:
        return next(iter(self._waiting), None)

    def _next_waiter(self) -> Ticket | None:
        # The calls right behind a stalled call often need the same partition, so both ends of the queue take turns.
        if self._stalled and self._prefers_newest:
            return next(reversed(self._waiting), None)
        return self._oldest_waiter()

    def _load(self) -> int:
        return sum(ticket.cost for ticket in self._running)

    def _fits(self, ticket: Ticket) -> bool:
        if len(self._running) + len(self._stalled) >= CALLS_MAX:
            return False
        return not self._running or self._load() + ticket.cost <= self._window

    def _start(self, ticket: Ticket, now: float) -> None:
        ticket.ends_at = self.deadline(ticket)
        expected_seconds = max(self._target_seconds(ticket), self._last_seconds)
        stalls_at = now + STALL_FACTOR * expected_seconds
        self._running[ticket] = Running(now, stalls_at, self._load() + ticket.cost)
        self._prefers_newest = ticket is self._oldest_waiter()

    def _detect_stalls(self, now: float) -> None:
        for ticket, running in list(self._running.items()):
            if now < running.stalls_at:
                continue
            del self._running[ticket]
            self._stalled[ticket] = running
            if self._progressed_at <= running.started_at:
                # The whole cluster may be slow, and another full window would make that worse.
                self._reset_window()

    def _record_outcome(self, ticket: Ticket, running: Running, now: float) -> None:
        if ticket.outcome is Outcome.UNRESOLVED:
            if ticket.idempotency_key:
                self._unresolved_keys.append(ticket.idempotency_key)
            return

        self._progressed_at = now
        for late in reversed(self._late):
            self._waiting[late] = None
            self._waiting.move_to_end(late, last=False)
        self._late.clear()

        if ticket.outcome is Outcome.EXECUTED:
            # A coarse clock can measure zero.
            seconds = max(now - running.started_at, 0.001)
            self._adapt_window(ticket, running.load, seconds)

    def _adapt_window(self, ticket: Ticket, load: int, seconds: float) -> None:
        was_alone = load == ticket.cost and not self._running
        self._base_seconds = seconds if was_alone else min(self._base_seconds, seconds)
        self._last_seconds = seconds

        # By Little's law, this load would have taken the target time.
        target = self._target_seconds(ticket)
        ideal = load * target / seconds
        if seconds > target:
            # The first call of a burst shares the cluster, and this client's CPU, with the calls after it.
            peak_load = max(load, self._load() + ticket.cost)
            self._window = min(self._window, peak_load * target / seconds)
        elif ideal > self._window:
            self._window = min(ideal, self._window + ticket.cost, WINDOW_MAX)

    def _target_seconds(self, ticket: Ticket) -> float:
        seconds = max(TARGET_FACTOR * self._base_seconds, TARGET_SECONDS_MIN)
        return min(seconds, TARGET_SECONDS_MAX, ticket.timeout * TARGET_SHARE_MAX)

    def _reset_window(self) -> None:
        self._window = min(self._window, WINDOW_INITIAL)
        self._base_seconds = math.inf
