"""Idempotency keys, which let the cluster recognize a retried write."""

from __future__ import annotations

import math
import os
import re
import time
from dataclasses import dataclass, field

# A generated key only has to outlast its call, and each partition keeps a limited number of keys.
GENERATED_WINDOW_SECONDS = 60
# The API's default. A caller's key may have to outlast a restart.
CALLER_WINDOW_SECONDS = 600
WINDOW_SECONDS_MAX = 86_400
KEY_PATTERN = re.compile(r'[!-~]{1,64}|"[!-~]{1,64}"')


def random_key() -> str:
    """Generates an idempotency key. It starts with the time, so that nodes store their records in order."""
    milliseconds = time.time_ns() // 1_000_000
    return f"{milliseconds % 2**32:08x}{os.urandom(12).hex()}"


@dataclass(slots=True)
class Idempotency:
    """A write's idempotency key, and the seconds for which the cluster keeps it."""

    key: str = field(default_factory=random_key)
    window: int = GENERATED_WINDOW_SECONDS
    is_public: bool = False
    """Whether the caller can repeat the write. That excludes the writes of locks and of `update`."""

    @classmethod
    def of(cls, key: str | None = None, window: float | None = None) -> Idempotency:
        """Validates a caller's arguments, and generates a key if there is none."""
        if key is not None and not isinstance(key, str):
            raise TypeError(f"idempotency_key must be str, not {type(key).__name__}")
        if key is not None and not KEY_PATTERN.fullmatch(key):
            expected = "1 to 64 visible ASCII characters, without spaces"
            raise ValueError(f"invalid idempotency_key {key!r}: expected {expected}")
        if window is None:
            window = GENERATED_WINDOW_SECONDS if key is None else CALLER_WINDOW_SECONDS
        if not 1 <= window <= WINDOW_SECONDS_MAX:
            expected = f"1 to {WINDOW_SECONDS_MAX} seconds"
            raise ValueError(f"invalid idempotency_window {window}: expected {expected}")
        return cls(key or random_key(), math.ceil(window), is_public=True)

    def headers(self, timeout: float) -> dict[str, str]:
        """The request headers. The window always covers the retries of a call with this timeout."""
        window = max(self.window, math.ceil(min(2 * timeout, WINDOW_SECONDS_MAX)))
        return {"Idempotency-Key": self.key, "KV-Idempotency-Window": str(window)}
