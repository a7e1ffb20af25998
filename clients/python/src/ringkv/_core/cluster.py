"""Queries about the cluster itself."""

from __future__ import annotations

from ..errors import RefusedError
from .call import call
from .effects import Steps
from .nodes import Nodes
from .wire import Request


def cluster_id(nodes: Nodes, timeout: float) -> Steps[str]:
    """The cluster's `KV-Cluster` header."""
    answer = yield from call(nodes, Request("GET", "/v1/ring"), timeout)
    if "kv-cluster" not in answer.headers:
        raise RefusedError("the node does not report its cluster's ID: upgrade the node")
    return answer.headers["kv-cluster"]
