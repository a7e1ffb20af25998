"""Exceptions, grouped by how a caller can handle them."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Sequence

    from .batch import Result


class RingkvError(Exception):
    """The base class of all ringkv errors."""

    def __init__(self, message: str, *, code: str | None = None) -> None:
        super().__init__(message)
        self.code = code
        """The cluster's stable error code, such as `"no-leader"`, if it returned one."""


class ConditionFailedError(RingkvError):
    """The `if_version` or `if_absent` condition was not met, or a counter would have crossed a bound.

    Nothing was written. After a version conflict, read the key again and retry with the version that you read.
    """

    def __init__(
        self, message: str, *, version: int | None = None, operation: int | None = None
    ) -> None:
        super().__init__(message, code="precondition-failed")
        self.version = version
        """The key's current version; `None` if the key does not exist."""
        self.operation = operation
        """In a transaction or an atomic batch: the zero-based index of the failed operation."""


class OutcomeUnknownError(RingkvError):
    """The write may have been applied, or may still be applied shortly.

    The client retried until `timeout` expired. Repeat the call with `idempotency_key`, or read the key before you
    write it again. If `code` is `"stamp-rejected"`, it is too late for a retry, and you must read the key.
    """

    def __init__(
        self, message: str, *, code: str | None = None, idempotency_key: str | None = None
    ) -> None:
        super().__init__(message, code=code)
        self.idempotency_key = idempotency_key
        """The write's idempotency key. If the client generated it, it expires 60 seconds after the first attempt.

        A later retry with a generated key is not applied.

        It is `None` for `update`, `transact` and locks, which take no idempotency key.
        """


class UnavailableError(RingkvError):
    """The cluster did not serve the request in time. A write was not applied and is safe to retry.

    This covers only the current call. An earlier call with the same `idempotency_key` may have been applied.
    """

    def __init__(
        self, message: str, *, code: str | None = None, partition: int | None = None
    ) -> None:
        super().__init__(message, code=code)
        self.partition = partition
        """The unavailable partition, if a node named it. A scan can skip it with `skip_partitions`."""


class QuotaExceededError(UnavailableError):
    """The key's prefix has reached its storage quota, and nothing was written. Reads and deletes still work."""


class AccessError(RingkvError):
    """The token is missing, invalid or expired, or does not permit the request. Nothing was written."""


class RefusedError(RingkvError):
    """The request was rejected as invalid, for example because the value is too large. Nothing was written."""


class BatchError(RingkvError):
    """Some operations of a batch failed; the others were applied.

    From `txn`, it means that the transaction is committed, but the value of a `Get` is not available.
    """

    def __init__(self, message: str, results: Sequence[Result | RingkvError]) -> None:
        super().__init__(message)
        self.results = results
        """The result or error of each operation, in request order."""

    def __reduce__(self) -> tuple[object, ...]:
        return type(self), (*self.args, self.results), self.__dict__


class LockTakenError(RingkvError):
    """Another client held the lock for the whole `wait` period."""


class LockLostError(RingkvError):
    """The lock expired or was deleted while in use. Another client may have held it in the meantime."""


class UnconditionalWriteWarning(UserWarning):
    """Never emitted: `if_version=None` raises `ValueError`. Warning filters may still name this class."""
