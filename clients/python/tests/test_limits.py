"""What a client sends to a node that is slow or hung."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from cluster import Cluster
from network import stored

from ringkv import AsyncClient, Client, Get, OutcomeUnknownError, UnavailableError
from ringkv._core.effects import Send
from ringkv._core.wire import Answer, Failure
from ringkv._transport import asynchronous, blocking


@pytest.fixture
def hung() -> Iterator[str]:
    """An endpoint that accepts connections, and reads nothing."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield f"http://127.0.0.1:{listener.getsockname()[1]}"


async def errors_of_puts(endpoint: str, count: int, size: int) -> Counter[type]:
    async with AsyncClient(endpoint, timeout=0.5) as client:
        puts = (client.put("k", bytes(size)) for _ in range(count))
        return Counter(map(type, await asyncio.gather(*puts, return_exceptions=True)))


def test_large_puts_do_not_time_out_one_after_another(hung: str) -> None:
    errors = asyncio.run(errors_of_puts(hung, 30, 1 << 20))
    assert errors[OutcomeUnknownError] <= 8
    assert errors[UnavailableError] >= 22


@pytest.mark.parametrize(("size", "sent"), [(1, 12), (1 << 20, 8)])
def test_threads_that_get_no_turn_fail_as_not_applied(
    hung: str, monkeypatch: pytest.MonkeyPatch, size: int, sent: int
) -> None:
    monkeypatch.setattr(blocking, "CONNECTIONS_MAX", 12)
    start, value = threading.Barrier(30), bytes(size)

    def put() -> None:
        start.wait()
        client.put("k", value)

    with Client(hung, timeout=2) as client, ThreadPoolExecutor(30) as pool:
        puts = [pool.submit(put) for _ in range(30)]
        errors = Counter(type(it.exception()) for it in puts)
        assert errors == {OutcomeUnknownError: sent, UnavailableError: 30 - sent}
        assert client._transport._connections.free == 12


def test_an_abandoned_upload_does_not_keep_using_the_link() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        with (
            Client(f"127.0.0.1:{listener.getsockname()[1]}", timeout=1) as client,
            pytest.raises(OutcomeUnknownError),
        ):
            client.put("k", bytes(1 << 20))
        with (
            listener.accept()[0] as accepted,
            accepted.makefile("rb") as request,
            pytest.raises(ConnectionResetError),
        ):
            request.read()


def test_uploads_that_await_their_responses_do_not_block_others() -> None:
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        Client(f"127.0.0.1:{listener.getsockname()[1]}", timeout=60) as client,
        ThreadPoolExecutor(12) as pool,
        contextlib.ExitStack() as sockets,
    ):
        listener.settimeout(20)
        puts = [pool.submit(client.put, f"k{it}", bytes(1 << 20) + b"end\n") for it in range(12)]
        unanswered = []
        for _ in puts:
            unanswered.append(sockets.enter_context(listener.accept()[0]))
            with unanswered[-1].makefile("rb") as request:
                assert any(line.endswith(b"end\n") for line in request)
        for connection in unanswered:
            connection.sendall(b'HTTP/1.1 204 No Content\r\nKV-Ring-Epoch: 1\r\nETag: "1"\r\n\r\n')
        assert [it.result() for it in puts] == [1] * 12


def test_puts_that_a_full_stream_has_not_taken_are_not_applied() -> None:
    async def serve(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer):
            writer.write(b"HTTP/1.1 101 Switching Protocols\r\n\r\n")
            await is_over.wait()

    async def run() -> None:
        async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
            errors = await errors_of_puts(
                f"127.0.0.1:{server.sockets[0].getsockname()[1]}", 250, 15_000
            )
            is_over.set()
        assert errors[UnavailableError] > errors[OutcomeUnknownError]

    is_over = asyncio.Event()
    asyncio.run(run())


def test_the_bytes_of_retries_are_bounded_too(hung: str, monkeypatch: pytest.MonkeyPatch) -> None:
    in_flight, peaks = list[Send](), list[int]()

    async def send(_: object, effect: Send, size: int) -> Answer | Failure:
        if effect.send_by > effect.ends_at:
            return Failure("reset", was_sent=True)
        in_flight.append(effect)
        peaks.append(len(in_flight))
        await asyncio.sleep(0.05)
        in_flight.pop()
        return stored(1)

    async def run() -> None:
        async with AsyncClient(hung, timeout=20) as client:
            await asyncio.gather(*(client.put("k", bytes(1 << 20)) for _ in range(40)))

    monkeypatch.setattr(asynchronous.Pool, "send", send)
    asyncio.run(run())
    assert max(peaks) <= 20


@pytest.mark.parametrize("are_batches", [False, True])
def test_calls_that_wait_for_a_partition_do_not_block_a_large_put(
    hung: str, monkeypatch: pytest.MonkeyPatch, are_batches: bool
) -> None:
    async def send(_: object, effect: Send, size: int) -> Answer:
        if not effect.request.target.endswith("healthy"):
            await asyncio.Event().wait()
        return stored(1)

    async def run() -> None:
        async with AsyncClient(hung, timeout=60) as client, asyncio.timeout(20):
            await client.put("healthy", value := bytes(1 << 20))
            if are_batches:
                stalled: asyncio.Future[Any] = asyncio.gather(
                    *(client.batch([Get("a"), Get("b")]) for _ in range(120)),
                    return_exceptions=True,
                )
            else:
                stalled = asyncio.gather(
                    *(client.put("a", value) for _ in range(6)), return_exceptions=True
                )
            await asyncio.sleep(0)
            assert await client.put("healthy", value) == 1
            stalled.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await stalled

    monkeypatch.setattr(asynchronous.Pool, "send", send)
    asyncio.run(run())


def test_a_slow_handshake_gets_more_time(hung: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async def send(_: object, effect: Send, size: int) -> Answer | Failure:
        attempts.append(effect.seconds)
        await asyncio.sleep(effect.seconds)
        return stored(1) if len(attempts) == 3 else Failure("timed out", was_sent=False)

    attempts: list[float] = []
    monkeypatch.setattr(asynchronous.Pool, "send", send)
    monkeypatch.setattr("ringkv._core.call.ATTEMPT_SECONDS", 0.05)
    asyncio.run(AsyncClient(hung, timeout=20).put("k", ""))
    assert attempts == [0.05, 0.1, 0.2]


def test_a_cancelled_watch_counts_against_a_hung_node(hung: str, cluster: Cluster) -> None:
    async def run() -> None:
        async with (
            AsyncClient([hung, cluster.endpoints[0]], timeout=20) as client,
            asyncio.timeout(20),
        ):
            client._nodes.use(hung)
            while True:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(1.2), client.watch("limits") as watch:
                        assert watch.connected
                        return

    asyncio.run(run())
