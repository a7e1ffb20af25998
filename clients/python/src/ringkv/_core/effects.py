"""What a call wants done. Each effect says what comes back for it."""

from __future__ import annotations

import math
from collections.abc import Generator, Mapping
from dataclasses import dataclass, field
from typing import Any, TypeAlias, TypeVar

from .nodes import READINESS_SECONDS
from .overload import Extension
from .pacer import Ticket
from .wire import Request

T = TypeVar("T")


@dataclass(slots=True)
class Send:
    """Send a request, and wait for its response: `Answer`, `Failure` or `Queued`."""

    node: str
    request: Request
    seconds: float
    """The silence that ends the attempt."""
    began_at: float
    ends_at: float
    """The call's deadline."""
    send_by: float = math.inf
    """Until when the request may wait for its turn."""
    extension: Extension | None = None

    @property
    def check_seconds(self) -> float:
        """The silence after which the transport first checks whether to keep waiting."""
        return READINESS_SECONDS if self.extension else self.seconds


@dataclass(slots=True)
class Queued:
    """The request was not sent, because it had to wait for its turn."""

    restarts_timeout: bool = True
    """Whether the call's timeout starts now, if this was its first attempt."""


@dataclass(frozen=True)
class Pace:
    """Wait for a bulk call's turn, which lasts until the steps end: `False` after a timeout, otherwise `True`."""

    ticket: Ticket


@dataclass(frozen=True)
class Sleep:
    """Wait: `None`."""

    seconds: float


@dataclass(frozen=True)
class Listen:
    """Send a request whose answer does not end: `Stream`, or `Answer` if it is refused, or `Failure`."""

    node: str
    request: Request
    seconds: float
    """For the beginning of the answer."""
    silence_seconds: float
    """For each further piece."""


@dataclass(frozen=True)
class Stream:
    """An answer that goes on. The client that opened it knows the handle."""

    handle: Any
    headers: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class Receive:
    """Wait for the next piece of a stream: `bytes`, none if it has ended or nothing came in time."""

    stream: Stream


Effect: TypeAlias = Send | Pace | Sleep | Listen | Receive

# A call that returns T. What comes back for an effect is said there, and annotated where it is received.
Steps: TypeAlias = Generator[Effect, Any, T]
