"""The cluster's monotonic time, from which writes get their stamps. No wall clock affects a stamp."""

from __future__ import annotations

import re
import time
from typing import NamedTuple

# Clocks drift apart, so an older reading is not used. The next write then gets a new one.
READING_SECONDS_MAX = 300.0
# Nor is a reading used after the wall clock has gained this much on the monotonic clock.
SUSPEND_SECONDS_MIN = 1.0
# Most responses are not parsed.
REFRESH_SECONDS = 1.0
HEADER_PATTERN = re.compile(r"([0-9a-f]{8})\.([0-9]{1,19})")


class Reading(NamedTuple):
    """A `KV-Timeline` header, and when it was received. The cluster's time was then at least `time_ms`."""

    timeline: str
    time_ms: int
    received_at: float
    wall_time: float
    """It only detects a suspend, which the monotonic clock may not count."""

    def time_ms_at(self, at: float) -> int:
        """Translates a time on the client's monotonic clock."""
        return max(0, self.time_ms + int((at - self.received_at) * 1000))


class Timeline:
    """The last reading of one client. Threads share it without a lock, because any reading will do."""

    def __init__(self) -> None:
        self._reading: Reading | None = None

    def reading(self, now: float) -> Reading | None:
        """Returns `None` if the client has no recent reading, or the cluster does not check stamps."""
        reading = self._reading
        if reading is None:
            return None
        age = abs(now - reading.received_at)
        was_suspended = time.time() - reading.wall_time >= age + SUSPEND_SECONDS_MIN
        return None if was_suspended or age >= READING_SECONDS_MAX else reading

    def record(self, header: str | None, now: float) -> None:
        """Takes the time from a response, unless the current reading is new."""
        reading = self._reading
        if header and (reading is None or abs(now - reading.received_at) >= REFRESH_SECONDS):
            self.replace(header, now)

    def replace(self, header: str | None, now: float) -> None:
        """Discards the current reading, and takes the time from a response if it has one."""
        match = HEADER_PATTERN.fullmatch(header or "")
        self._reading = Reading(match[1], int(match[2]), now, time.time()) if match else None
