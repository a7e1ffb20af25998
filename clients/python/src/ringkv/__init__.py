"""A client for ringkv, a distributed key-value store."""

from ._core.updates import Change
from .aio import AsyncClient
from .batch import Append, Check, Delete, Get, Incr, Operation, Put, Result, Touch
from .client import Client
from .conditions import ABSENT, EXISTS, UNCONDITIONAL, UNKNOWN_VERSION, Condition
from .errors import (
    AccessError,
    BatchError,
    ConditionFailedError,
    LockLostError,
    LockTakenError,
    OutcomeUnknownError,
    QuotaExceededError,
    RefusedError,
    RingkvError,
    UnavailableError,
    UnconditionalWriteWarning,
)
from .transaction import AsyncTransaction, Transaction
from .values import Event, Metadata, Value

__version__ = "0.7.0"

__all__ = [
    "ABSENT",
    "EXISTS",
    "UNCONDITIONAL",
    "UNKNOWN_VERSION",
    "AccessError",
    "Append",
    "AsyncClient",
    "AsyncTransaction",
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
    "QuotaExceededError",
    "RefusedError",
    "Result",
    "RingkvError",
    "Touch",
    "Transaction",
    "UnavailableError",
    "UnconditionalWriteWarning",
    "Value",
]
