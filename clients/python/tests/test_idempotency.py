"""A write that is retried with its idempotency key is applied once."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from cluster import Cluster
from network import SILENT, UNKNOWN, Network, stored
from proxy import Proxy
from test_batch import PUT, told

from ringkv import (
    AsyncClient,
    BatchError,
    Client,
    Incr,
    OutcomeUnknownError,
    Put,
    RefusedError,
)
from ringkv._core.batches import batch
from ringkv._core.idempotency import Idempotency
from ringkv._core.keys import write

# The arguments after the key.
WRITES = {"put": ("2",), "delete": (), "incr": (), "append": ("2",), "touch": (600,)}


@pytest.mark.parametrize("method", WRITES)
def test_another_client_can_repeat_a_write_without_effect(
    method: str, client: Client, cluster: Cluster
) -> None:
    key = f"repeated/{method}"

    async def repeat() -> Any:
        async with AsyncClient(cluster.endpoints, timeout=20) as other:
            return await getattr(other, method)(key, *WRITES[method], idempotency_key="job-1")

    client.put(key, "1")
    first = getattr(client, method)(key, *WRITES[method], idempotency_key="job-1")
    client.put(key, "7")
    before = client.get(key)
    assert asyncio.run(repeat()) == first
    assert client.get(key) == before
    with pytest.raises(RefusedError, match="idempotency-key-reused"):
        client.put(key, "different", idempotency_key="job-1")


@pytest.mark.parametrize("atomic", [False, True])
def test_a_repeated_batch_replays_its_results(
    atomic: bool, client: Client, cluster: Cluster
) -> None:
    operations = [Incr(f"{{replay-{atomic}}}/{name}") for name in "aab"]

    async def repeat() -> Any:
        async with AsyncClient(cluster.endpoints, timeout=20) as other:
            return await other.batch(operations, atomic=atomic, idempotency_key="order-1")

    first = client.batch(operations, atomic=atomic, idempotency_key="order-1")
    again = asyncio.run(repeat())
    assert [it.number for it in again] == [1, 2, 1]
    assert again == first
    assert all(it.replayed for it in again)


@pytest.mark.parametrize("key", [None, "mine"])
def test_the_error_has_the_key_for_a_retry_after_lost_responses(
    key: str | None, client: Client, cluster: Cluster
) -> None:
    counter = f"lost/{key}"
    with Proxy(cluster.endpoints[0]) as proxy, Client(proxy.endpoint, timeout=1) as unlucky:
        unlucky.delete(counter, timeout=20)
        proxy.drops_responses = True
        with pytest.raises(OutcomeUnknownError, match="idempotency_key=") as single:
            unlucky.incr(counter, idempotency_key=key)
        with pytest.raises(OutcomeUnknownError) as whole:
            unlucky.batch([Incr(counter + "/batch")], idempotency_key=key)
    assert key in (None, single.value.idempotency_key)
    assert client.incr(counter, idempotency_key=single.value.idempotency_key) == 1
    retried = client.batch([Incr(counter + "/batch")], idempotency_key=whole.value.idempotency_key)
    assert retried[0].number == 1


def test_an_unknown_operation_in_a_batch_has_the_key_of_the_batch() -> None:
    network = Network([told(PUT, UNKNOWN), SILENT])
    with pytest.raises(BatchError) as caught:
        network.run(batch(network.nodes(), [Put("a", ""), Incr("b")], False, 5.0))
    unknown = caught.value.results[1]
    assert isinstance(unknown, OutcomeUnknownError)
    [sent] = {it.request.headers["Idempotency-Key"] for it in network.sent}
    assert Idempotency.of(unknown.idempotency_key).headers()["Idempotency-Key"] == sent


@pytest.mark.parametrize(
    ("key", "window", "timeout", "sent"),
    [(None, None, 5, 60), ("a", None, 5, 600), ("a", 3600, 5, 3600), ("a", 1, 100, 200)],
)
def test_the_window_is_the_callers_but_covers_the_call(
    key: str | None, window: int | None, timeout: float, sent: int
) -> None:
    network = Network([stored(1)])
    network.run(write(network.nodes(), Incr("a"), None, Idempotency.of(key, window), timeout))
    assert network.sent[0].request.headers["KV-Idempotency-Window"] == str(sent)


@pytest.mark.parametrize("key", ["", "a b", "x" * 65, "grün", "a\n"])
def test_an_invalid_key_is_not_sent(key: str) -> None:
    with pytest.raises(ValueError, match="invalid idempotency_key"):
        Idempotency.of(key)
