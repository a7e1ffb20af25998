"""A client for ringkv, a distributed key-value store."""

from ._core.updates import Change
from .aio import AsyncClient
from .batch import Append, Check, Delete, Get, Incr, Operation, Put, Result, Touch
from .client import Client
from .conditions import ABSENT, EXISTS, UNCONDITIONAL, Condition
from .errors import (
    AccessError,
    BatchError,
    ConditionFailedError,
    LockLostError,
    LockTakenError,
    OutcomeUnknownError,
    RefusedError,
    RingkvError,
    UnavailableError,
    UnconditionalWriteWarning,
)
from .values import Event, Metadata, Value

__version__ = "0.3.0"

__all__ = [
    "ABSENT",
    "EXISTS",
    "UNCONDITIONAL",
    "AccessError",
    "Append",
    "AsyncClient",
    "BatchError",
    "Change",
    "Check",
    "Client",
    "Condition",
    "ConditionFailedError",
    "Delete",
    "Event",
    "Get",
    "Incr",
    "LockLostError",
    "LockTakenError",
    "Metadata",
    "Operation",
    "OutcomeUnknownError",
    "Put",
    "RefusedError",
    "Result",
    "RingkvError",
    "Touch",
    "UnavailableError",
    "UnconditionalWriteWarning",
    "Value",
]
