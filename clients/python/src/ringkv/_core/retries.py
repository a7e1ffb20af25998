"""The pace of retries: a backoff for each loop, and a budget for the whole client."""

from __future__ import annotations

import math
import random
from dataclasses import dataclass

# With the global generator, processes that call `random.seed` would all act in step.
RANDOM = random.SystemRandom()
# The retries that a client can save up, and those that it earns without any success.
RETRIES_MAX = 1000
RETRIES_PER_SECOND = 100


def jittered(seconds: float) -> float:
    """Returns a random time between half of `seconds` and `seconds`."""
    return RANDOM.uniform(seconds / 2, seconds)


@dataclass(slots=True)
class Backoff:
    """A sequence of jittered delays that double up to a maximum."""

    first: float
    longest: float
    failures: int = 0

    def next_delay(self) -> float:
        """Counts a failure, and returns the seconds before the next attempt."""
        ceiling = min(self.first * 2.0 ** min(self.failures, 32), self.longest)
        self.failures += 1
        return jittered(ceiling)


@dataclass(slots=True)
class RetryBudget:
    """A token bucket for retries. While it is empty, calls keep backing off."""

    tokens: float = 0.0
    """Each successful call adds one."""
    _refilled_at: float = -math.inf

    def withdraw(self, now: float) -> bool:
        """Returns whether one more retry may be sent."""
        earned, self._refilled_at = (now - self._refilled_at) * RETRIES_PER_SECOND, now
        tokens = min(self.tokens + earned, RETRIES_MAX)
        self.tokens = tokens - (tokens >= 1)
        return tokens >= 1
