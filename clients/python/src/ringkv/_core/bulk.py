"""Bulk calls: the batches and transactions that are large enough to wait for the client's pacer.

A call is encoded only when its turn has come. Otherwise a burst of calls would spend the first call's timeout on
encoding, and would hold all bodies in memory.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TypeAlias

from ..batch import Operation, Result
from ..errors import BatchError, OutcomeUnknownError, RingkvError, UnavailableError
from .effects import Pace, Steps
from .idempotency import Idempotency
from .nodes import Nodes
from .pacer import Outcome, Ticket

# About the memory that a node needs for one operation.
BYTES_PER_OPERATION = 4096
# Calls up to this cost are not paced.
SMALL_COST_MAX = 32
NOT_STARTED = (
    "timed out behind this client's other batches and transactions, which got no result in that "
    "time; nothing was sent, so try again later"
)

# Executes operations within a timeout.
Execute: TypeAlias = Callable[[Sequence[Operation], float], Steps[list[Result]]]


def paced(
    nodes: Nodes,
    operations: Sequence[Operation],
    timeout: float,
    idempotency: Idempotency | None,
    execute: Execute,
) -> Steps[list[Result]]:
    """Executes a small call immediately, and a bulk call when its turn has come."""
    cost = cost_of(operations)
    if cost <= SMALL_COST_MAX:
        return (yield from execute(operations, timeout))

    # The caller may reuse its list while the call waits.
    operations = tuple(operations)
    key = idempotency.key if idempotency else None
    ticket = Ticket(cost, timeout, nodes.clock() + timeout, key)
    has_started: bool = yield Pace(ticket)
    if not has_started:
        raise UnavailableError(NOT_STARTED, code="no-answer")

    try:
        results = yield from execute(operations, ticket.ends_at - nodes.clock())
    except RingkvError as error:
        ticket.outcome = outcome_of(error)
        # A generated key exists only now.
        ticket.idempotency_key = idempotency.key if idempotency else None
        raise
    ticket.outcome = Outcome.EXECUTED
    return results


def cost_of(operations: Sequence[Operation]) -> int:
    """Estimates a call's work, in operations. Text counts by its characters."""
    try:
        size = sum(len(it.key) + len(getattr(it, "value", b"")) for it in operations)
    except (AttributeError, TypeError):
        # Encoding reports the invalid operation, without a wait.
        return 0
    return max(len(operations), size // BYTES_PER_OPERATION)


def outcome_of(error: RingkvError) -> Outcome:
    """Classifies the error of a call that has started."""
    results = error.results if isinstance(error, BatchError) else [error]
    if any(isinstance(it, UnavailableError | OutcomeUnknownError) for it in results):
        return Outcome.UNRESOLVED
    return Outcome.EXECUTED if isinstance(error, BatchError) else Outcome.REJECTED
