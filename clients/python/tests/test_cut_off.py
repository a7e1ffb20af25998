"""A node that is cut off cannot verify a new token, and returns 503 `no-leader` on every route."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest
from cluster import Cluster
from network import NO_LEADER, refused
from stub import stub_node

from ringkv import AccessError, AsyncClient, Client, Put
from ringkv._core.wire import Answer, Request

CALLS: dict[str, Callable[[Client | AsyncClient], Any]] = {
    "get": lambda client: client.get("cut-off"),
    "head": lambda client: client.head("cut-off"),
    "put": lambda client: client.put("cut-off", "v"),
    "batch": lambda client: client.batch([Put(f"cut-off/{it}", "v") for it in range(40)]),
    "txn": lambda client: client.txn([Put("cut-off", "v")]),
    "ring": lambda client: client.cluster_id(),
}


@pytest.mark.parametrize("name", CALLS)
def test_calls_move_to_another_node(cluster: Cluster, name: str) -> None:
    targets = []

    def reject(request: Request) -> Answer:
        targets.append(request.target)
        return NO_LEADER

    async def run(cut_off: str) -> None:
        async with AsyncClient([cut_off, *cluster.endpoints], timeout=20) as client:
            client._nodes.use(cut_off)
            await asyncio.gather(*(CALLS[name](client) for _ in range(3)))

    with stub_node(reject) as cut_off, Client([cut_off, *cluster.endpoints], timeout=20) as client:
        client._nodes.use(cut_off)
        CALLS[name](client)
        assert client._nodes.by_address[cut_off].has_failed
        asyncio.run(run(cut_off))
    assert ("/v1/multiplex" in targets) == (name in ("get", "head", "put"))


def test_a_watch_moves_to_another_node(cluster: Cluster) -> None:
    async def run(cut_off: str) -> None:
        async with AsyncClient([cut_off, *cluster.endpoints], timeout=20) as client:
            client._nodes.use(cut_off)
            async with client.watch("cut-off") as watch:
                assert watch.connected

    with (
        stub_node(lambda _: NO_LEADER) as cut_off,
        Client([cut_off, *cluster.endpoints], timeout=20) as client,
    ):
        client._nodes.use(cut_off)
        with client.watch("cut-off") as watch:
            assert watch.connected
        asyncio.run(run(cut_off))


def test_a_401_is_final(cluster: Cluster) -> None:
    unauthenticated = refused(401, "unauthenticated", "not_applied", "no")
    with (
        stub_node(lambda _: unauthenticated) as node,
        Client([node, *cluster.endpoints], timeout=20) as client,
    ):
        client._nodes.use(node)
        with pytest.raises(AccessError):
            client.batch([Put("cut-off", "v")])
