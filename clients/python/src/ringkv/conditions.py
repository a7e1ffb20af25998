"""Values for `if_version` that are not versions."""

from __future__ import annotations

from enum import IntEnum
from typing import Final


class Condition(IntEnum):
    """A condition on a key's existence. Pass it as `if_version`. The numbers are never versions."""

    ABSENT = -1
    """The key must not exist."""
    EXISTS = -2
    """The key must exist, with any version."""
    UNCONDITIONAL = -3
    """No condition, as if `if_version` were omitted."""


ABSENT: Final = Condition.ABSENT
EXISTS: Final = Condition.EXISTS
UNCONDITIONAL: Final = Condition.UNCONDITIONAL


class UnknownVersion(int):
    """The type of `UNKNOWN_VERSION`."""

    def __repr__(self) -> str:
        return "UNKNOWN_VERSION"


UNKNOWN_VERSION: Final = UnknownVersion(0)
"""The version of a transaction's write, if the client does not know it. As `if_version`, it raises `ValueError`."""
