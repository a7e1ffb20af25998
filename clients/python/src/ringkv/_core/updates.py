"""The read-modify-write loop of `update`.

Only a failed condition starts another round. `call` retries a write with one idempotency key, so a failed condition
proves that none of its attempts was applied. An unknown outcome ends the loop.
"""

from __future__ import annotations

import random
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Literal, TypeAlias

from ..batch import Data, Delete, Get, Key, Put, Ttl
from ..conditions import ABSENT, Condition
from ..errors import ConditionFailedError
from ..values import Value
from .call import ATTEMPT_SECONDS, Nodes, call
from .effects import Sleep, Steps
from .requests import key_request, moment, unix_ms, value_in_answer
from .wire import as_bytes

Change: TypeAlias = Data | Value | Literal[Condition.ABSENT] | None
"""What the function of `update` returns: new data, `ABSENT` to delete, or its own argument for no change."""

# An update of a busy key takes many requests, so its default timeout is this many times the client's.
TIMEOUT_FACTOR = 6
# The random pause after a conflict has a limit, which starts at the duration of a round and doubles.
BACKOFF_SECONDS_MIN = 0.01
# The limit stops at this share of the timeout, which leaves time for about 40 rounds.
BACKOFF_SHARE_MAX = 1 / 20


@dataclass
class Update:
    """One `update` call. The client calls `read`, the function, `write` and `back_off` until `write` succeeds."""

    nodes: Nodes
    key: Key
    ttl: Ttl | Literal["keep"] | None
    content_type: str | None
    client_timeout: float
    call_timeout: float | None
    value: Value | None = None
    """The value that was last read or written."""
    _deadline: float | None = None
    _conflicts: int = 0
    _backoff: float = BACKOFF_SECONDS_MIN
    _round_started_at: float = 0.0
    _rival_version: int | None = None

    @property
    def timeout(self) -> float:
        """Seconds after which a conflict is no longer retried."""
        if self.call_timeout is None:
            return TIMEOUT_FACTOR * self.client_timeout
        return self.call_timeout

    def read(self) -> Steps[Value | None]:
        """Reads the key."""
        self._round_started_at = self.nodes.clock()
        answer = yield from call(self.nodes, key_request(Get(self.key)), self._request_timeout())
        self.value = value_in_answer(answer)
        return self.value

    def write(self, change: object) -> Steps[bool]:
        """Stores the function's result, unless the key has changed since `read`. Returns whether the call is done."""
        old = self.value
        if change is old or (change is ABSENT and old is None):
            return True
        operation = Delete(self.key) if change is ABSENT else self._put(change)
        request = key_request(operation, old.version if old else ABSENT)
        try:
            answer = yield from call(self.nodes, request, self._request_timeout())
        except ConditionFailedError as conflict:
            self._conflicts, self._rival_version = self._conflicts + 1, conflict.version
            return False
        self.value = self._stored(operation, answer.version) if isinstance(operation, Put) else None
        return True

    def back_off(self) -> Steps[None]:
        """Pauses after a conflict, or gives up if the timeout has expired."""
        left = self._seconds_left()
        if left <= 0:
            message = (
                f"the key changed during all {self._conflicts} attempts to update it in "
                f"{self.timeout:g} s, so nothing was written: retry, or raise `timeout`"
            )
            raise ConditionFailedError(message, version=self._rival_version)
        round_seconds = self.nodes.clock() - self._round_started_at
        limit = min(max(self._backoff, round_seconds), self.timeout * BACKOFF_SHARE_MAX)
        self._backoff = 2 * limit
        yield Sleep(min(random.uniform(0, limit), left))

    def _seconds_left(self) -> float:
        # Starts with the first request, because an asyncio call may first wait for its turn.
        if self._deadline is None:
            self._deadline = self.nodes.clock() + self.timeout
        return self._deadline - self.nodes.clock()

    def _request_timeout(self) -> float:
        longest = self.client_timeout if self.call_timeout is None else self.call_timeout
        # A write with only milliseconds left would turn mere contention into an unknown outcome.
        return min(longest, max(self._seconds_left(), ATTEMPT_SECONDS))

    def _put(self, data: object) -> Put:
        if not isinstance(data, str | bytes | bytearray | memoryview):
            raise TypeError(
                f"the function of update() returned {type(data).__name__}: return str or bytes, "
                "ringkv.ABSENT to delete the key, or the argument to leave the key unchanged"
            )
        content_type = self.content_type or (self.value.content_type if self.value else None)
        encoded = data.encode() if isinstance(data, str) else bytes(data)
        return Put(self.key, encoded, ttl=self.ttl, content_type=content_type)

    def _stored(self, put: Put, version: int) -> Value:
        """The value after a put. The response has no expiry time, so the local clock dates a relative TTL."""
        expires_at = None
        if isinstance(self.ttl, str):
            expires_at = self.value.expires_at if self.value else None
        elif isinstance(self.ttl, datetime):
            expires_at = moment(unix_ms(self.ttl))
        elif self.ttl is not None:
            ttl = self.ttl if isinstance(self.ttl, timedelta) else timedelta(seconds=self.ttl)
            expires_at = datetime.now(UTC) + ttl
        content_type = put.content_type or Value.content_type
        return Value(as_bytes(put.value), version, content_type, expires_at)
