"""Scans with bounds, in both directions, and with a limit."""

from __future__ import annotations

import asyncio
import itertools
from typing import Any

import pytest
from cluster import Cluster
from network import Network, refused
from proxy import Proxy

from ringkv import AsyncClient, Client, Put, RefusedError
from ringkv._core import requests
from ringkv._core.call import call


@pytest.mark.parametrize("prefix", [b"range/", b"{range}/"])
def test_bounds_and_limits_select_the_same_keys_as_in_a_sorted_list(
    prefix: bytes, client: Client, cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(requests, "PAGE_KEYS", 7)
    # Half of the keys are not UTF-8.
    keys = [prefix + bytes([byte]) for byte in range(0, 256, 9)]
    client.batch([Put(key, key) for key in [*keys, prefix[:-1], prefix[:-1] + b"0"]])
    bounds = [None, b"", keys[3], keys[22] + b"\x00", b"\xff"]
    for after, before, reverse, limit in itertools.product(
        bounds, bounds, [False, True], [None, 0, 10]
    ):
        inside = [it for it in keys if it > (after or b"") and (before is None or it < before)]
        listed = client.keys(prefix, after=after, before=before, reverse=reverse, limit=limit)
        assert list(listed) == sorted(inside, reverse=reverse)[:limit], (after, before, reverse)

    options: dict[str, Any] = {"after": keys[1], "before": keys[20], "reverse": True, "limit": 9}

    async def scan_async() -> tuple[list[bytes], list[bytes]]:
        async with AsyncClient(cluster.endpoints, timeout=20) as client:
            values = [value.data async for _, value in client.scan(prefix, **options)]
            return values, [key async for key in client.keys(prefix, **options)]

    expected = keys[19:10:-1]
    assert [value.data for _, value in client.scan(prefix, **options)] == expected
    assert asyncio.run(scan_async()) == (expected, expected)
    assert sorted(client.keys(prefix, before=keys[20], by_partition=True)) == keys[:20]
    assert sorted(client.keys(prefix, after=keys[5], reverse=True, by_partition=True)) == keys[6:]


@pytest.mark.parametrize("limit", [10, 1010])
def test_a_scan_fetches_no_more_keys_than_its_limit(
    limit: int, client: Client, cluster: Cluster
) -> None:
    for start in (0, 600):
        puts = [Put(f"{{limit}}/{number:04}", "") for number in range(start, start + 600)]
        client.batch(puts, atomic=True)
    with Proxy(cluster.endpoints[0]) as proxy, Client(proxy.endpoint, timeout=20) as counted:
        assert len(list(counted.scan("{limit}/", limit=limit))) == limit
        assert proxy.received.count(b'"key":') == limit


def test_a_node_without_ranges_fails_the_scan() -> None:
    for status, code in ((400, "malformed-request"), (501, "not-implemented")):
        network = Network([refused(status, code, "not_applied", "no")])
        with pytest.raises(RefusedError, match=code):
            network.run(call(network.nodes(), requests.Listing(reverse=True).request(), 5.0))


def test_invalid_ranges_are_not_sent(client: Client) -> None:
    with pytest.raises(ValueError, match="limit must not be negative"):
        next(client.keys(limit=-1))
    with pytest.raises(ValueError, match="omit by_partition"):
        next(client.keys(before="b", reverse=True, by_partition=True))
