"""Idempotency keys and stamps, which let the cluster recognize a retried write, and reject a late one."""

from __future__ import annotations

import math
import os
import re
import time
from dataclasses import dataclass

from .timeline import Reading

# A generated key only has to outlast its call, and each partition keeps a limited number of keys.
GENERATED_WINDOW_SECONDS = 60
# The API's default. A caller's key may have to outlast a restart.
CALLER_WINDOW_SECONDS = 600
WINDOW_SECONDS_MAX = 86_400
KEY_PATTERN = re.compile(r'[!-~]{1,64}|"[!-~]{1,64}"')
# A generated key: the time, the timeline and the window of its stamp, and a random part. After `~`, only that part
# is sent, because the write had its key before it had a stamp.
STAMPED_KEY_PATTERN = re.compile(
    r"([0-9a-f]{11,15})\.([0-9a-f]{8})\.([0-9a-f]{1,5})(?:\.[0-9a-f]{16}|~([0-9a-f]{32}))"
)
# A cluster that checks stamps rejects this one, and reports its time. Any other cluster executes the write.
UNKNOWN_STAMP = "unknown"
# A machine's wall clock and monotonic clock agree on the age of a key within this time.
CLOCK_TOLERANCE_MS = 1000


def random_key() -> str:
    """Generates an idempotency key. It starts with the time, so that nodes store their records in order."""
    milliseconds = time.time_ns() // 1_000_000
    return f"{milliseconds % 2**32:08x}{os.urandom(12).hex()}"


def local_clocks() -> tuple[int, int]:
    """The wall clock, and the low bits of the monotonic clock, in milliseconds.

    Until the client knows the cluster's time, these are the time and the timeline in a generated key. A retry on
    this machine then knows the age of the write. Anywhere else, the key has a stamp that no cluster accepts.
    """
    return time.time_ns() // 1_000_000, time.monotonic_ns() // 1_000_000 % 2**32


def local_age(wall_ms: int, monotonic_ms: int) -> float | None:
    """The seconds since `local_clocks` returned these values, or `None` unless both clocks agree on that."""
    wall_now_ms, monotonic_now_ms = local_clocks()
    age_ms = (monotonic_now_ms - monotonic_ms) % 2**32
    return age_ms / 1000 if abs(wall_now_ms - wall_ms - age_ms) <= CLOCK_TOLERANCE_MS else None


@dataclass(slots=True)
class Idempotency:
    """A write's idempotency key and stamp, which all its attempts share."""

    key: str = ""
    """The key with which a caller repeats the write. A generated key is empty until the first attempt."""
    window: int = GENERATED_WINDOW_SECONDS
    """The seconds for which the cluster keeps the key."""
    is_public: bool = False
    """Whether the caller can repeat the write. That excludes the writes of locks and of `update`."""
    may_have_taken_effect: bool = False
    """Whether an attempt may have been applied. If so, a rejected stamp cannot simply be replaced."""
    _is_generated: bool = True
    _sent_key: str = ""
    _stamp: str = UNKNOWN_STAMP
    _lifetime: int = 0
    _first_attempt_at: float = 0.0
    _was_sent: bool = False
    _local_clocks: tuple[int, int] | None = None
    """The time and timeline in the key, if they may be `local_clocks`."""

    @classmethod
    def of(cls, key: str | None = None, window: float | None = None) -> Idempotency:
        """Validates a caller's arguments."""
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

        idempotency = cls(key or "", math.ceil(window), is_public=True)
        if key:
            idempotency._adopt(key)
        return idempotency

    def _adopt(self, key: str) -> None:
        """Uses a caller's key. If an earlier call has generated it, this call continues that write."""
        self._is_generated, self._sent_key = False, key
        if match := STAMPED_KEY_PATTERN.fullmatch(key):
            self._lifetime = self.window = min(max(int(match[3], 16), 1), WINDOW_SECONDS_MAX)
            self._stamp = f"{match[2]}.{int(match[1], 16)}.{self._lifetime * 1000}"
            self._sent_key = match[4] or key
            self.may_have_taken_effect = True
            if match[4]:
                self._local_clocks = int(match[1], 16), int(match[2], 16)

    @property
    def has_stamp(self) -> bool:
        """Whether the attempts carry a time."""
        return self._stamp != UNKNOWN_STAMP

    def begin_attempt(self, reading: Reading | None, now: float, timeout: float) -> None:
        """Stamps the write, unless it has been sent. The window always covers the retries of the call."""
        if self._was_sent:
            return
        self._first_attempt_at = now
        if self.may_have_taken_effect:
            if self._local_clocks and (age := local_age(*self._local_clocks)) is not None:
                self._first_attempt_at = now - age
                self.renew(reading)
            return

        retry_seconds = math.ceil(min(2 * timeout, WINDOW_SECONDS_MAX))
        self._lifetime = self.window = max(self.window, retry_seconds)
        if not self._is_generated:
            # A replay keeps the record until the stamp expires, which must not double the caller's window.
            self._lifetime = min(self.window, max(GENERATED_WINDOW_SECONDS, retry_seconds))
        self.renew(reading)

    def end_attempt(self, may_have_taken_effect: bool) -> None:
        """Records that the write has left the client's queues."""
        self._was_sent = True
        self.may_have_taken_effect |= may_have_taken_effect

    def renew(self, reading: Reading | None) -> None:
        """Stamps the write with the time of its first attempt. A key that may have been applied stays."""
        needs_key = self._is_generated and not self.may_have_taken_effect

        if reading is None:
            self._stamp = UNKNOWN_STAMP
            if needs_key:
                self._sent_key = random_key()
                wall_ms, monotonic_ms = self._local_clocks = local_clocks()
                self.key = f"{wall_ms:011x}.{monotonic_ms:08x}.{self._lifetime:x}~{self._sent_key}"
            return

        time_ms = reading.time_ms_at(self._first_attempt_at)
        self._stamp = f"{reading.timeline}.{time_ms}.{self._lifetime * 1000}"
        prefix = f"{time_ms:011x}.{reading.timeline}.{self._lifetime:x}"
        if needs_key:
            self.key = self._sent_key = f"{prefix}.{os.urandom(8).hex()}"
            self._local_clocks = None
        elif self._is_generated and self._local_clocks:
            self.key = f"{prefix}~{self._sent_key}"
            self._local_clocks = None

    def headers(self) -> dict[str, str]:
        """The request headers."""
        return {
            "Idempotency-Key": self._sent_key,
            "KV-Idempotency-Window": str(self.window),
            "KV-Stamp": self._stamp,
        }
