"""Paces the attempts of a read-modify-write loop."""

from __future__ import annotations

from dataclasses import dataclass

from .call import ATTEMPT_SECONDS
from .effects import Sleep, Steps
from .nodes import Nodes
from .retries import RANDOM

# A loop on busy keys takes many requests, so its default timeout is this many times the client's.
TIMEOUT_FACTOR = 6
# The random pause after a conflict has a limit, which starts at the duration of a round and doubles.
BACKOFF_SECONDS_MIN = 0.01
# The limit stops at this share of the timeout, which leaves time for about 40 rounds.
BACKOFF_SHARE_MAX = 1 / 20


@dataclass
class ConflictRetries:
    """The deadline and the backoff of one loop."""

    nodes: Nodes
    client_timeout: float
    call_timeout: float | None
    _deadline: float | None = None
    _backoff: float = BACKOFF_SECONDS_MIN
    _round_started_at: float = 0.0

    @property
    def timeout(self) -> float:
        """Seconds after which a conflict is no longer retried."""
        if self.call_timeout is None:
            return TIMEOUT_FACTOR * self.client_timeout
        return self.call_timeout

    def start_round(self) -> None:
        """Notes the start of an attempt."""
        self._round_started_at = self.nodes.clock()

    def postpone(self, seconds: float) -> None:
        """Excludes a wait behind other bulk calls from the timeout."""
        if self._deadline is not None:
            self._deadline += seconds

    def back_off(self) -> Steps[bool]:
        """Pauses after a conflict. Returns `False` instead if the timeout has expired."""
        left = self._seconds_left()
        if left <= 0:
            return False
        round_seconds = self.nodes.clock() - self._round_started_at
        limit = min(max(self._backoff, round_seconds), self.timeout * BACKOFF_SHARE_MAX)
        self._backoff = 2 * limit
        yield Sleep(min(RANDOM.uniform(0, limit), left))
        return True

    def request_timeout(self) -> float:
        """The timeout of the loop's next request."""
        longest = self.client_timeout if self.call_timeout is None else self.call_timeout
        # A write with only milliseconds left would turn mere contention into an unknown outcome.
        return min(longest, max(self._seconds_left(), ATTEMPT_SECONDS))

    def _seconds_left(self) -> float:
        # Starts with the first request, because an asyncio call may first wait for its turn.
        if self._deadline is None:
            self._deadline = self.nodes.clock() + self.timeout
        return self._deadline - self.nodes.clock()
