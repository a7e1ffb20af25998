"""Executes single-key writes."""

from __future__ import annotations

from ..batch import Delete, Operation
from ..conditions import ABSENT
from ..errors import ConditionFailedError
from .call import Nodes, call
from .effects import Steps
from .idempotency import Idempotency
from .requests import IfVersion, key_request
from .wire import Answer


def write(
    nodes: Nodes,
    operation: Operation,
    if_version: IfVersion,
    idempotency: Idempotency,
    timeout: float,
) -> Steps[Answer]:
    """Executes a write. `if_version` is separate, because an `Operation` cannot hold a list of versions."""
    try:
        return (yield from call(nodes, key_request(operation, if_version, idempotency), timeout))
    except ConditionFailedError as error:
        # See `IMPOSSIBLE_VERSION`.
        if isinstance(operation, Delete) and if_version is ABSENT and error.version is None:
            return Answer(204)
        raise
