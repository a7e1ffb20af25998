"""What a client announces to an overloaded cluster, and how long it waits."""

from __future__ import annotations

import asyncio
import math
import threading

import pytest
from network import EPOCH, NO_LEADER, SILENT, UNKNOWN, Network, Reply, refused, stored
from stub import stub_node
from test_batch import PUT, told

from ringkv import AsyncClient, Client, Put
from ringkv._core.batches import batch
from ringkv._core.call import call
from ringkv._core.effects import Send
from ringkv._core.nodes import OVERLOAD_SECONDS, Activity, Nodes
from ringkv._core.requests import key_request
from ringkv._core.wire import Answer, Request
from ringkv._transport.common import response_due

OVERLOADED = refused(503, "overloaded", "not_applied", "safe")


def put(network: Network, nodes: Nodes, timeout: float = 5.0) -> int:
    """Returns the timeout that the last attempt of a put has announced."""
    network.run(call(nodes, key_request(Put("cart", "full")), timeout))
    return int(network.sent[-1].request.headers["KV-Timeout-Ms"])


def test_calls_announce_their_remaining_time_until_the_overload_is_over() -> None:
    network = Network([OVERLOADED, stored(1)])
    nodes = network.nodes()
    assert put(network, nodes) > 4700
    assert put(network, nodes) > 4700

    network.time += OVERLOAD_SECONDS
    assert put(network, nodes) == 1350


def test_a_call_without_a_timeout_has_bounded_attempts() -> None:
    network = Network([OVERLOADED, stored(1)])
    assert put(network, network.nodes(), math.inf) == 29_750


def test_slow_responses_show_that_the_overload_continues() -> None:
    def respond_slowly(_: Request) -> Answer:
        network.time += 2
        return stored(1)

    network = Network([OVERLOADED, respond_slowly])
    nodes = network.nodes()
    assert min(put(network, nodes) for _ in range(20)) > 4700


def test_a_rejection_of_the_remaining_time_is_followed_by_a_pause() -> None:
    network = Network([OVERLOADED, OVERLOADED, stored(1)])
    put(network, network.nodes())
    assert 1.0 <= network.time < 1.1


@pytest.mark.parametrize(
    ("failures", "is_overload"),
    [([UNKNOWN, UNKNOWN], True), ([SILENT, UNKNOWN], False), ([NO_LEADER, NO_LEADER], False)],
)
def test_only_repeated_timeouts_count_as_overload(failures: list[Reply], is_overload: bool) -> None:
    network = Network([*failures, stored(1)])
    assert (put(network, network.nodes()) > 1350) == is_overload


def test_a_shed_operation_of_a_batch_counts_as_overload() -> None:
    network = Network([told(OVERLOADED), told(PUT)])
    network.run(batch(network.nodes(), [Put("cart", "full")], False, 5.0))
    assert int(network.sent[-1].request.headers["KV-Timeout-Ms"]) > 4400


def test_a_hung_node_is_left_after_the_usual_silence() -> None:
    nodes = Network([]).nodes()
    nodes.note_overload()
    node = nodes.by_address["n1"]
    send = next(call(nodes, key_request(Put("cart", "full")), 5.0))
    assert isinstance(send, Send)
    assert response_due(send, node, Activity()) == pytest.approx(1.5, abs=0.01)

    node.confirm_readiness(1.0)
    assert response_due(send, node, Activity()) == pytest.approx(2.5, abs=0.01)


@pytest.mark.parametrize("is_async", [False, True])
def test_an_attempt_waits_while_its_node_passes_probes(is_async: bool) -> None:
    probes = threading.Semaphore(0)

    def respond(request: Request) -> Answer:
        if request.target == "/readyz":
            probes.release()
            return Answer(200, EPOCH)
        if int(request.headers["KV-Timeout-Ms"]) < 4000:
            return OVERLOADED
        # These probes take longer than the silence of an ordinary attempt.
        for _ in range(6):
            assert probes.acquire(timeout=20)
        return stored(7)

    async def put_async(endpoint: str) -> int:
        async with AsyncClient(endpoint, timeout=20) as client:
            return await client.put("k", "v")

    with stub_node(respond) as endpoint, Client(endpoint, timeout=20) as client:
        version = asyncio.run(put_async(endpoint)) if is_async else client.put("k", "v")
    assert version == 7
