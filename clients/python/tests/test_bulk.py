"""Both clients pace their bulk calls, and no other calls."""

from __future__ import annotations

import asyncio
import json
import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest
from network import Network, stored
from stub import stub_node
from test_batch import PUT, told

from ringkv import AsyncClient, Client, Put, UnavailableError
from ringkv._core import pacer
from ringkv._core.bulk import cost_of
from ringkv._core.conflicts import ConflictRetries
from ringkv._core.effects import Pace
from ringkv._core.idempotency import Idempotency
from ringkv._core.transactions import txn
from ringkv._core.wire import Answer, Request
from ringkv._transport import asynchronous, blocking

BULK = [Put(f"k{index}", "v") for index in range(600)]


class BusyNode:
    """Holds bulk requests until `resume` is set."""

    def __init__(self) -> None:
        self.endpoint = ""
        self.held: list[Request] = []
        self.is_holding = threading.Event()
        self.resume = threading.Event()

    def respond(self, request: Request) -> Answer:
        """Lets every write succeed."""
        if request.method != "POST":
            return stored(1)
        count = len(json.loads(request.body)["ops"])
        if count == len(BULK):
            self.held.append(request)
            self.is_holding.set()
            self.resume.wait()
        return told(*[PUT] * count)


@pytest.fixture
def node(monkeypatch: pytest.MonkeyPatch) -> Iterator[BusyNode]:
    """A node whose calls never count as stalled, for clients with room for only one other call."""
    monkeypatch.setattr(pacer, "STALL_FACTOR", 1000)
    monkeypatch.setattr(asynchronous, "CALLS_MAX", 1)
    monkeypatch.setattr(asynchronous, "CONNECTIONS_MAX", 1)
    monkeypatch.setattr(blocking, "CONNECTIONS_MAX", 1)
    node = BusyNode()
    with stub_node(node.respond) as node.endpoint:
        yield node
        node.resume.set()


@pytest.mark.parametrize("method", ["batch", "txn"])
def test_small_calls_pass_the_bulk_calls_of_tasks(node: BusyNode, method: str) -> None:
    async def run() -> None:
        async with AsyncClient(node.endpoint, timeout=60) as client, asyncio.timeout(20):
            calls = asyncio.gather(*(getattr(client, method)(BULK) for _ in range(10)))
            await asyncio.to_thread(node.is_holding.wait, 20)
            await client.put("k", bytes(100_000))
            await client.batch(BULK[:32])
            assert len(node.held) == 1

            node.resume.set()
            await calls

    asyncio.run(run())


def test_small_calls_pass_the_bulk_calls_of_threads(node: BusyNode) -> None:
    with Client(node.endpoint, timeout=30) as client, ThreadPoolExecutor(11) as pool:
        calls = [pool.submit(client.batch, BULK) for _ in range(10)]
        assert node.is_holding.wait(20)
        pool.submit(client.put, "k", bytes(100_000)).result()
        pool.submit(client.batch, BULK[:32]).result()
        with pytest.raises(UnavailableError, match="nothing was sent"):
            pool.submit(client.batch, BULK, timeout=0.05).result()
        assert len(node.held) == 1

        node.resume.set()
        assert [len(it.result()) for it in calls] == [len(BULK)] * 10


def test_calls_behind_a_hung_call_fail_as_not_applied(node: BusyNode) -> None:
    async def run() -> Counter[type]:
        async with AsyncClient(node.endpoint, timeout=60) as client, asyncio.timeout(20):
            hung = asyncio.create_task(client.batch(BULK))
            calls = (client.batch(BULK, timeout=0.5) for _ in range(100))
            errors = await asyncio.gather(*calls, return_exceptions=True)
            node.resume.set()
            await hung
        return Counter(map(type, errors))

    assert asyncio.run(run()) == {UnavailableError: 100}
    assert len(node.held) == 1


def test_a_stall_wakes_the_next_call(node: BusyNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pacer, "STALL_FACTOR", 0.2)
    with Client(node.endpoint, timeout=60) as client, ThreadPoolExecutor(2) as pool:
        pool.submit(client.batch, BULK)
        assert node.is_holding.wait(20)
        pool.submit(client.batch, BULK[1:]).result(20)
        node.resume.set()


def test_cancelled_calls_are_not_sent_and_free_the_window(node: BusyNode) -> None:
    async def run() -> None:
        async with AsyncClient(node.endpoint, timeout=60) as client, asyncio.timeout(20):
            calls = [asyncio.create_task(client.batch(BULK)) for _ in range(10)]
            await asyncio.to_thread(node.is_holding.wait, 20)
            for call in calls:
                call.cancel()
            await client.batch(BULK[1:])

    asyncio.run(run())
    assert len(node.held) == 1


def test_another_process_does_not_wait_for_inherited_calls(node: BusyNode) -> None:
    with Client(node.endpoint, timeout=60) as client, ThreadPoolExecutor(2) as pool:
        pool.submit(client.batch, BULK)
        assert node.is_holding.wait(20)
        client._transport._process = 0
        pool.submit(client.batch, BULK[1:]).result(20)
        node.resume.set()


def test_large_values_cost_as_much_as_many_operations() -> None:
    assert cost_of([Put("k", bytes(1 << 20))]) == cost_of(BULK[:256])


def test_the_wait_does_not_count_toward_the_timeout_of_transact() -> None:
    network = Network([])
    retries = ConflictRetries(network.nodes(), 5.0, None)
    steps = txn(retries.nodes, BULK, retries.request_timeout(), Idempotency(), retries)
    pace = next(steps)
    assert isinstance(pace, Pace)

    network.time += 100
    pace.ticket.ends_at += 100
    steps.send(True)
    assert retries.request_timeout() == 5.0
