"""Concurrent calls of `AsyncClient` share a request, or fall back to single requests."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator

import pytest
from cluster import Cluster
from proxy import Proxy

from ringkv import AsyncClient, ConditionFailedError, OutcomeUnknownError, UnavailableError
from ringkv._transport import asynchronous, connection, multiplex


@pytest.fixture(autouse=True)
def wait_for_streams(monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> None:
    """Keeps a busy machine from making calls fall back."""
    if "buffers" not in request.node.name:
        monkeypatch.setattr(multiplex, "OPEN_SECONDS", 20)


def responses(proxy: Proxy) -> int:
    return proxy.received.count(b"HTTP/1.1 ")


async def count_to(client: AsyncClient, key: str, total: int) -> None:
    await client.delete(key)
    counts = await asyncio.gather(*(client.incr(key) for _ in range(total)))
    assert sorted(counts) == list(range(1, total + 1))


@pytest.mark.parametrize("is_enabled", [True, False])
def test_concurrent_calls_share_a_request_unless_that_is_disabled(
    cluster: Cluster, is_enabled: bool
) -> None:
    async def run(endpoint: str) -> None:
        async with AsyncClient(endpoint, timeout=20, multiplex=is_enabled) as client:
            await count_to(client, "multiplex/count", 1200)

    with Proxy(cluster.endpoints[0]) as proxy:
        asyncio.run(run(proxy.endpoint))
        assert responses(proxy) < 20 if is_enabled else responses(proxy) > 1200


def test_each_call_has_its_own_result_and_cancellation(cluster: Cluster) -> None:
    async def run() -> None:
        async with AsyncClient(cluster.endpoints, timeout=20) as client:
            large = bytes(range(256)) * 1000
            await asyncio.gather(client.put("own/a", "a\n"), client.put("own/large", large))
            await count_to(client, "own/count", 5)
            busy = asyncio.create_task(client.get("own/a"))
            cancelled = asyncio.create_task(client.put("own/cancelled", "x"))
            await asyncio.sleep(0)
            cancelled.cancel()
            await busy
            small, whole, head, absent, failed = await asyncio.gather(
                client.get("own/a"),
                client.get("own/large"),
                client.head("own/large"),
                client.get("own/absent"),
                client.put("own/a", "b", if_absent=True),
                return_exceptions=True,
            )
            assert (getattr(small, "data", None), getattr(whole, "data", None)) == (b"a\n", large)
            assert (getattr(head, "size", None), absent) == (len(large), None)
            assert isinstance(failed, ConditionFailedError)
            assert await client.get("own/cancelled") is None

    asyncio.run(run())


def test_a_burst_of_gets_after_a_large_value_still_shares_the_stream(cluster: Cluster) -> None:
    async def run(proxy: Proxy) -> None:
        async with AsyncClient(proxy.endpoint, timeout=20) as client:
            await count_to(client, "burst/count", 5)
            await client.put("burst/large", bytes(100_000))
            await client.get("burst/large")
            before = responses(proxy)
            await asyncio.gather(*(client.get("burst/count") for _ in range(100)))
            # A get that times out is repeated, so this is not an exact count.
            assert 8 <= responses(proxy) - before < asynchronous.SINGLE_GETS_MAX

    with Proxy(cluster.endpoints[0]) as proxy:
        asyncio.run(run(proxy))


def test_calls_that_wait_for_a_majority_delay_no_other(cluster: Cluster) -> None:
    async def run() -> None:
        async with AsyncClient(cluster.endpoints[0], timeout=20) as client:
            await count_to(client, "stuck/count", 5)
            # After a large value, gets prefer connections of their own.
            await client.put("stuck/large", bytes(100_000))
            for _ in range(40):
                await client.get("stuck/large")
            with cluster.paused("n2", "n3"):
                stuck = [asyncio.create_task(client.incr("stuck/count")) for _ in range(200)]
                reads = asyncio.gather(*(client.get(f"stuck/{number}") for number in range(400)))
                await asyncio.sleep(0)
                await asyncio.gather(
                    *(client.get("stuck/x", consistency="stale") for _ in range(9))
                )
                assert not any(task.done() for task in stuck)
                with pytest.raises((OutcomeUnknownError, UnavailableError)):
                    await client.put("stuck/other", "x", timeout=0.2)
            assert await reads == [None] * 400
            assert sorted(await asyncio.gather(*stuck)) == list(range(6, 206))

    asyncio.run(run())


def test_a_stream_is_replaced_at_its_maximum_age(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def run(proxy: Proxy) -> None:
        async with AsyncClient(proxy.endpoint, timeout=20) as client, asyncio.timeout(20):
            while proxy.received.count(b"HTTP/1.1 101") < 4:
                await count_to(client, "aged/count", 20)

    monkeypatch.setattr(connection, "AGE_SECONDS_MAX", 0.05)
    with Proxy(cluster.endpoints[0]) as proxy:
        asyncio.run(run(proxy))


def test_writes_on_a_broken_stream_are_applied_once(cluster: Cluster) -> None:
    async def run(proxy: Proxy) -> None:
        async with AsyncClient(proxy.endpoint, timeout=20) as client:
            await count_to(client, "broken/count", 5)
            proxy.drops_responses, received = True, len(proxy.received)
            counts = asyncio.gather(*(client.incr("broken/count") for _ in range(50)))
            while len(proxy.received) == received:
                await asyncio.sleep(0.001)
            await asyncio.sleep(0.01)
            proxy.drops_responses = False
            assert sorted(await counts) == list(range(6, 56))

    with Proxy(cluster.endpoints[0]) as proxy:
        asyncio.run(run(proxy))


@contextlib.asynccontextmanager
async def fake_node(stream_response: bytes, seen: list[bytes]) -> AsyncIterator[str]:
    """Answers every read with a value, and every stream with these bytes."""

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(EOFError, ConnectionError):
            while (head := await reader.readuntil(b"\r\n\r\n")).startswith(b"GET /v1/kv"):
                await asyncio.sleep(0.01)
                writer.write(b'HTTP/1.1 200 OK\r\nKV-Ring-Epoch: 1\r\nETag: "1"\r\n')
                writer.write(b"Content-Type: a/b\r\nContent-Length: 1\r\n\r\nv")
            writer.write(stream_response)
            seen.append(head + await reader.read())

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}"


@pytest.mark.parametrize(
    "response",
    [b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n", b""],
    ids=["rejected upgrade", "proxy that buffers"],
)
def test_calls_fall_back_to_single_requests(response: bytes) -> None:
    async def run() -> None:
        seen: list[bytes] = []
        async with fake_node(response, seen) as endpoint:
            async with AsyncClient(endpoint, timeout=20) as client:
                values = await asyncio.gather(*(client.get("k") for _ in range(150)))
                assert [value and value.data for value in values] == [b"v"] * 150
            while not seen:
                await asyncio.sleep(0.001)
        assert all(b"/v1/multiplex" in it and b"/v1/kv" not in it for it in seen)

    asyncio.run(run())


def test_a_timeout_does_not_run_while_a_call_waits_for_a_connection(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def run() -> None:
        async with (
            fake_node(b"", []) as endpoint,
            AsyncClient(endpoint, timeout=1, multiplex=False) as client,
        ):
            assert all(await asyncio.gather(*(client.get("k") for _ in range(130))))

    monkeypatch.setattr(asynchronous, "CONNECTIONS_MAX", 1)
    asyncio.run(run())
