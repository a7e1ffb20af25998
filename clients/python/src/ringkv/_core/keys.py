"""Executes single-key reads and writes."""

from __future__ import annotations

from dataclasses import replace
from typing import get_args

from ..batch import Delete, Key, Operation
from ..conditions import ABSENT, UNCONDITIONAL, Condition
from ..errors import ConditionFailedError
from ..values import Consistency, Metadata, Value
from .call import call
from .effects import Steps
from .idempotency import Idempotency
from .nodes import Nodes
from .requests import IfVersion, entity_tags, key_request, value_in_answer
from .wire import Answer, Request, as_key, key_target

CONSISTENCIES = get_args(Consistency)


def get(
    nodes: Nodes, request: Request, if_version: IfVersion, cached: Value | None, timeout: float
) -> Steps[Value | None]:
    """Reads a value with a `read_request`."""
    headers: dict[str, str] = {}
    if if_version is not None and if_version is not UNCONDITIONAL:
        if isinstance(if_version, Condition):
            raise ValueError(
                f"get() does not take {if_version.name}: it returns None for a missing key"
            )
        headers["If-Match"] = entity_tags(if_version)
    if cached:
        headers["If-None-Match"] = entity_tags(cached.version)
    if headers:
        request = replace(request, headers=headers)
    answer = yield from call(nodes, request, timeout)
    if cached and answer.status == 304:
        return replace(cached, staleness=answer.staleness)
    return value_in_answer(answer)


def head(nodes: Nodes, request: Request, timeout: float) -> Steps[Metadata | None]:
    """Reads a value's metadata with a `read_request`."""
    answer = yield from call(nodes, replace(request, method="HEAD"), timeout)
    value = value_in_answer(answer)
    if value is None:
        return None
    size = int(answer.headers["content-length"])
    return Metadata(size, value.version, value.content_type, value.expires_at)


def read_request(key: Key, consistency: Consistency) -> Request:
    """The request for a read."""
    if consistency not in CONSISTENCIES:
        raise ValueError(f"invalid consistency {consistency!r}: expected 'linearizable' or 'stale'")
    query = "?consistency=stale" if consistency == "stale" else ""
    return Request("GET", key_target(as_key(key)) + query)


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
