"""The read-modify-write loop of `update`.

Only a failed condition starts another round. `call` retries a write with one idempotency key, so a failed condition
proves that none of its attempts was applied. An unknown outcome ends the loop.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Literal, TypeAlias

from ..batch import Data, Delete, Get, Key, Put, Ttl
from ..conditions import ABSENT, Condition
from ..errors import ConditionFailedError
from ..values import Value
from .call import call
from .conflicts import ConflictRetries
from .effects import Steps
from .requests import key_request, moment, unix_ms, value_in_answer
from .wire import Answer, Request, as_bytes

Change: TypeAlias = Data | Value | Literal[Condition.ABSENT] | None
"""What the function of `update` returns: new data, `ABSENT` to delete, or its own argument for no change."""


@dataclass
class Update:
    """One `update` call. The client calls `read`, the function, `write` and `back_off` until `write` succeeds."""

    retries: ConflictRetries
    key: Key
    ttl: Ttl | Literal["keep"] | None
    content_type: str | None
    value: Value | None = None
    """The value that was last read or written."""
    _conflicts: int = 0
    _rival_version: int | None = None

    def read(self) -> Steps[Value | None]:
        """Reads the key."""
        self.retries.start_round()
        self.value = value_in_answer((yield from self._call(key_request(Get(self.key)))))
        return self.value

    def write(self, change: object) -> Steps[bool]:
        """Stores the function's result, unless the key has changed since `read`. Returns whether the call is done."""
        old = self.value
        if change is old or (change is ABSENT and old is None):
            return True
        operation = Delete(self.key) if change is ABSENT else self._put(change)
        request = key_request(operation, old.version if old else ABSENT)
        try:
            answer = yield from self._call(request)
        except ConditionFailedError as conflict:
            self._conflicts, self._rival_version = self._conflicts + 1, conflict.version
            return False
        self.value = self._stored(operation, answer.version) if isinstance(operation, Put) else None
        return True

    def back_off(self) -> Steps[None]:
        """Pauses after a conflict, or gives up if the timeout has expired."""
        if not (yield from self.retries.back_off()):
            message = (
                f"the key changed during all {self._conflicts} attempts to update it in "
                f"{self.retries.timeout:g} s, so nothing was written: retry, or raise `timeout`"
            )
            raise ConditionFailedError(message, version=self._rival_version)

    def _call(self, request: Request) -> Steps[Answer]:
        return call(self.retries.nodes, request, self.retries.request_timeout())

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
