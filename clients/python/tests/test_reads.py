"""Options of reads, scans and watches, and the cluster's identity."""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime, timedelta
from uuid import uuid4

import pytest
from cluster import Cluster
from network import EPOCH, Network, refused, value
from proxy import Proxy

from ringkv import (
    AsyncClient,
    Client,
    ConditionFailedError,
    Incr,
    Metadata,
    Put,
    RefusedError,
    UnavailableError,
)
from ringkv._core.call import call
from ringkv._core.keys import get, head, read_request
from ringkv._core.requests import Listing
from ringkv._core.wire import Answer

NEW_YEAR = datetime(2100, 1, 1, 0, 0, 0, 123_000, UTC)


def test_head_returns_the_metadata_and_an_absolute_expiry_is_exact(
    client: Client, cluster: Cluster
) -> None:
    async def head_async(key: str) -> Metadata | None:
        async with AsyncClient(cluster.endpoints, timeout=20) as client:
            return await client.head(key)

    version = client.put("head/a", "hello", ttl=NEW_YEAR, content_type="text/plain")
    expected = Metadata(5, version, "text/plain", NEW_YEAR)
    assert client.head("head/a") == asyncio.run(head_async("head/a")) == expected
    assert client.head("head/missing") is None
    later = NEW_YEAR + timedelta(days=1)
    assert client.touch("head/a", later)
    assert client.head("head/a") == Metadata(5, version, "text/plain", later)
    version = client.put("head/a", "")
    assert client.head("head/a") == Metadata(0, version, "application/octet-stream", None)
    client.batch([Incr("head/n", ttl=NEW_YEAR)])
    assert client.update("head/n", lambda _: "2", ttl=later) == client.get("head/n")
    with pytest.raises(ValueError, match="no time zone"):
        client.put("head/a", "", ttl=datetime(2100, 1, 1))


def test_head_fails_over_although_errors_have_no_body() -> None:
    network = Network([Answer(503, EPOCH), Answer(404, EPOCH)])
    assert network.run(head(network.nodes(), read_request("a", "linearizable"), 5.0)) is None
    assert network.order == ["n1", "n2"]


def test_a_cached_value_is_transferred_again_only_after_a_change(cluster: Cluster) -> None:
    with Proxy(cluster.endpoints[0]) as proxy, Client(proxy.endpoint, timeout=20) as client:
        client.put("cached", "the first value")
        cached = client.get("cached")
        assert cached is not None
        assert client.get("cached", cached=cached) == cached
        assert proxy.received.count(b"the first value") == 1
        assert client.get("cached", if_version=cached.version) == cached
        client.put("cached", "the second value")
        assert client.get("cached", cached=cached) == client.get("cached") != cached
        with pytest.raises(ConditionFailedError):
            client.get("cached", if_version=cached.version)
        client.delete("cached")
        assert client.get("cached", cached=cached) is None


def test_a_stale_read_is_served_by_a_replica_and_has_a_bound(cluster: Cluster) -> None:
    with Proxy(cluster.endpoints[0]) as proxy, Client(proxy.endpoint, timeout=20) as client:
        assert client.get("stale/missing", consistency="stale") is None
        assert b"kv-consistency: stale" in proxy.received.lower()
    network = Network([Answer(200, {**value(b"", 1).headers, "kv-staleness-ms": "250"})])
    read = network.run(get(network.nodes(), read_request("a", "stale"), None, None, 5.0))
    assert read is not None
    assert read.staleness == 0.25


def test_a_scan_can_skip_the_partition_that_an_error_names(client: Client) -> None:
    with client.watch("skip/") as watch:
        client.batch([Put(f"skip/{number}", "") for number in range(40)])
        partitions = {it.key: it.partition for it in (next(watch) for _ in range(40))}
    skipped = partitions[b"skip/0"]
    assert skipped is not None
    others = sorted(key for key, partition in partitions.items() if partition != skipped)
    assert list(client.keys("skip/", skip_partitions=[skipped])) == others

    network = Network([refused(503, "no-leader", "not_applied", "safe", partition=3)])
    with pytest.raises(UnavailableError) as caught:
        network.run(call(network.nodes(), Listing().request(), 5.0))
    assert caught.value.partition == 3


def test_a_watch_reports_touches_only_on_request(client: Client) -> None:
    with client.watch("touch/", all_events=True) as everything, client.watch("touch/") as writes:
        client.put("touch/a", "1")
        client.touch("touch/a", 60)
        client.delete("touch/a")
        assert [next(everything).kind for _ in range(3)] == ["put", "touch", "delete"]
        assert [next(writes).kind for _ in range(2)] == ["put", "delete"]


def test_a_pinned_client_rejects_another_cluster(client: Client, cluster: Cluster) -> None:
    pinned = Client(cluster.endpoints, timeout=20, cluster_id=client.cluster_id())
    with pinned, pinned.watch("pinned") as watch:
        version = pinned.put("pinned", "1")
        assert next(watch).version == version
    with Client(cluster.endpoints, timeout=20, cluster_id=str(uuid4())) as misled:
        for request in (misled.delete, misled.head, lambda key: next(misled.watch(key))):
            with pytest.raises(RefusedError, match="conflict"):
                request("pinned")
    assert client.get("pinned") is not None
