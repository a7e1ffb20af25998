"""Values and watch events."""

from __future__ import annotations

import json
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Literal


@dataclass(frozen=True)
class Value:
    """A value that was read."""

    data: bytes
    """The value itself."""
    version: int
    """Increases with each write of the key. Pass it as `if_version` for compare-and-swap."""
    content_type: str = "application/octet-stream"
    """The media type that was stored with the value."""
    expires_at: datetime | None = None
    """When the key expires, in UTC; `None` if it does not expire."""

    @property
    def text(self) -> str:
        """The value as UTF-8 text."""
        return self.data.decode()

    def json(self) -> Any:
        """The value parsed as JSON."""
        return json.loads(self.data)


EventKind = Literal["put", "delete", "expire", "restart", "have"]


@dataclass(frozen=True)
class Event:
    """A change to a key, reported by a watch."""

    kind: EventKind
    """`put`, `delete` or `expire`.

    After an interruption of many minutes, some changes may no longer be available. The watch then yields `restart`,
    which has no key, followed by a `have` for each existing key. Keys that are not listed no longer exist.
    """
    key: bytes
    """The key."""
    version: int
    """The key's version after the change."""
    value: bytes | None = None
    """With `values=True`, for `put` and `have`: the value. `None` if the key has been written again since."""
