"""A write carries the time of its first attempt, so that it cannot take effect late."""

from __future__ import annotations

import asyncio
import http.client
import json
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest
from cluster import Cluster
from network import NO_LEADER, SILENT, Network, refused, stored, value
from proxy import Proxy
from stub import stub_node
from test_batch import PUT, told

from ringkv import AsyncClient, BatchError, Client, Incr, OutcomeUnknownError, Put, UnavailableError
from ringkv._core import idempotency
from ringkv._core.batches import batch
from ringkv._core.call import call
from ringkv._core.idempotency import Idempotency
from ringkv._core.keys import write
from ringkv._core.nodes import Nodes
from ringkv._core.wire import Answer, Request

TYPE = "urn:ringkv:problem:stamp-rejected"
REQUIRED = refused(428, "request-timeout", "not_applied", "safe", type=TYPE)
TOO_LATE = refused(409, "outcome-unknown", "unknown", "read_first", type=TYPE)
RESTARTED = refused(409, "outcome-unknown", "unknown", "same_idempotency_key", type=TYPE)
OLD, NEW = "0000000a", "0000000b"


def at(timeline: str, time_ms: int, answer: Answer) -> Answer:
    return Answer(
        answer.status, {**answer.headers, "kv-timeline": f"{timeline}.{time_ms}"}, answer.body
    )


def knowing_the_time(network: Network) -> Nodes:
    nodes = network.nodes()
    nodes.timeline.replace(f"{OLD}.1000", network.time)
    return nodes


def put(network: Network, nodes: Nodes, key: str | None = None) -> None:
    network.run(write(nodes, Put("a", "1"), None, Idempotency.of(key), 5.0))


def sent(network: Network, header: str) -> list[str]:
    return [send.request.headers[header] for send in network.sent]


def test_the_first_write_gets_the_time_from_its_rejection_without_a_pause() -> None:
    network = Network([at(OLD, 1000, REQUIRED), stored(1)])
    nodes = network.nodes()
    put(network, nodes)
    assert (network.time, network.order) == (0, ["n1", "n1"])

    network.time = 10
    put(network, nodes)
    assert sent(network, "KV-Stamp") == ["unknown", f"{OLD}.1000.60000", f"{OLD}.11000.60000"]


def test_a_read_fetches_the_time_once() -> None:
    network = Network([at(OLD, 1000, value(b"", 1)), value(b"", 1), stored(2)])
    nodes = network.nodes()
    for _ in range(2):
        network.run(call(nodes, Request("GET", "/v1/kv/a"), 5.0))
    put(network, nodes)

    stamps = [send.request.headers.get("KV-Stamp") for send in network.sent]
    assert stamps == ["unknown", None, f"{OLD}.1000.60000"]


def test_a_cluster_without_stamps_costs_no_request() -> None:
    network = Network([stored(1)])
    put(network, network.nodes())
    assert sent(network, "KV-Stamp") == ["unknown"]


def test_all_attempts_share_the_stamp_and_the_key() -> None:
    network = Network([SILENT, at(NEW, 5, NO_LEADER), stored(1)])
    put(network, knowing_the_time(network))
    assert sent(network, "KV-Stamp") == [f"{OLD}.1000.60000"] * 3
    assert len(set(sent(network, "Idempotency-Key"))) == 1


@pytest.mark.parametrize(("idle", "suspended"), [(86_400, 0), (0, 3600)])
def test_an_old_reading_is_not_used(
    idle: int, suspended: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    network = Network([stored(1)])
    nodes = knowing_the_time(network)
    network.time, wall_time = idle, time.time() + suspended
    monkeypatch.setattr(time, "time", lambda: wall_time)

    put(network, nodes)
    assert sent(network, "KV-Stamp") == ["unknown"]


def test_a_rejected_stamp_is_replaced_if_no_attempt_can_have_been_applied() -> None:
    network = Network([at(NEW, 7, TOO_LATE), stored(1)])
    put(network, knowing_the_time(network))
    assert sent(network, "KV-Stamp") == [f"{OLD}.1000.60000", f"{NEW}.7.60000"]


def test_a_rejected_stamp_leaves_the_outcome_of_an_earlier_attempt_unknown() -> None:
    network = Network([SILENT, at(NEW, 7, TOO_LATE), stored(1)])
    with pytest.raises(OutcomeUnknownError) as caught:
        put(network, knowing_the_time(network))
    assert (caught.value.code, len(network.sent)) == ("stamp-rejected", 2)
    assert "retry with" not in str(caught.value)


def test_a_write_keeps_its_key_and_its_age_across_a_restart_of_the_cluster() -> None:
    network = Network([SILENT, at(NEW, 9000, RESTARTED), stored(1)])
    put(network, knowing_the_time(network))
    assert sent(network, "KV-Stamp")[2] == f"{NEW}.7500.60000"
    assert len(set(sent(network, "Idempotency-Key"))) == 1


def test_a_key_that_was_sent_without_a_stamp_stays_and_gains_the_stamp() -> None:
    network = Network([SILENT, at(OLD, 9000, REQUIRED), SILENT])
    with pytest.raises(OutcomeUnknownError) as caught:
        put(network, network.nodes())

    retry = Network([stored(1)])
    put(retry, retry.nodes(), caught.value.idempotency_key)
    assert set(sent(network, "Idempotency-Key")) == set(sent(retry, "Idempotency-Key"))
    assert sent(retry, "KV-Stamp") == [f"{OLD}.7500.60000"]


@pytest.mark.parametrize("is_same_machine", [True, False])
def test_the_key_of_a_client_that_has_reached_no_node_keeps_its_age(
    is_same_machine: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(idempotency, "local_clocks", lambda: (2**41, 0xC))
    network = Network([SILENT])
    with pytest.raises(OutcomeUnknownError) as caught:
        put(network, network.nodes())

    for age_ms in (10_000, 900_000):
        clocks = (2**41 + age_ms, 0xC + age_ms if is_same_machine else 7)
        monkeypatch.setattr(idempotency, "local_clocks", lambda clocks=clocks: clocks)
        retry = Network([stored(1)])
        nodes = retry.nodes()
        nodes.timeline.replace(f"{OLD}.{5000 + age_ms}", retry.time)
        put(retry, nodes, caught.value.idempotency_key)

        first_attempt = f"{OLD}.5000" if is_same_machine else f"0000000c.{2**41}"
        assert sent(retry, "KV-Stamp") == [f"{first_attempt}.60000"]
        assert set(sent(retry, "Idempotency-Key")) == set(sent(network, "Idempotency-Key"))


def test_nodes_without_the_time_are_unavailable() -> None:
    network = Network([REQUIRED])
    with pytest.raises(UnavailableError, match="cluster's time"):
        put(network, network.nodes())
    assert set(network.order) == {"n1", "n2", "n3"}


def test_a_partly_applied_batch_gets_a_new_stamp_only_after_a_restart() -> None:
    operations = [Put("a", ""), Put("b", "")]

    network = Network([at(NEW, 7, told(PUT, RESTARTED)), told(PUT, PUT)])
    network.run(batch(knowing_the_time(network), operations, False, 5.0))
    assert sent(network, "KV-Stamp") == [f"{OLD}.1000.60000", f"{NEW}.7.60000"]
    assert len(set(sent(network, "Idempotency-Key"))) == 1

    network = Network([at(NEW, 7, told(PUT, TOO_LATE)), told(PUT, PUT)])
    with pytest.raises(BatchError) as caught:
        network.run(batch(knowing_the_time(network), operations, False, 5.0))
    assert isinstance(caught.value.results[1], OutcomeUnknownError)


def deliver(endpoint: str, request: Request) -> Answer:
    connection = http.client.HTTPConnection(urlsplit(endpoint).netloc, timeout=20)
    try:
        headers = {name: it for name, it in request.headers.items() if name != "Host"}
        connection.request(request.method, request.target, request.body, headers)
        response = connection.getresponse()
        names = ("kv-ring-epoch", "kv-timeline", "etag", "content-type")
        kept = {name: it for name in names if (it := response.getheader(name))}
        return Answer(response.status, kept, response.read())
    finally:
        connection.close()


def test_attempts_that_a_proxy_holds_back_have_no_effect(client: Client, cluster: Cluster) -> None:
    held: list[Request] = []
    seen: set[str] = set()

    def hold_first_attempts(request: Request) -> Answer:
        key = request.headers.get("Idempotency-Key", "")
        if request.headers.get("KV-Stamp", "unknown") == "unknown" or key in seen:
            return deliver(cluster.endpoints[0], request)
        seen.add(key)
        held.append(request)
        return Answer(502)

    options: dict[str, Any] = {"idempotency_window": 4, "timeout": 2}
    counters = [Incr(f"held/{name}") for name in "abcd"]
    client.txn(counters)

    async def write_with_asyncio(endpoint: str) -> None:
        async with AsyncClient(endpoint) as other:
            await other.txn(counters, **options)

    with stub_node(hold_first_attempts) as endpoint, Client(endpoint) as unlucky:
        unlucky.put("held/put", "old", **options)
        unlucky.delete("held/delete", **options)
        unlucky.incr("held/a", **options)
        unlucky.batch(counters, **options)
        asyncio.run(write_with_asyncio(endpoint))
    client.batch([Put("held/put", "new"), Put("held/delete", "new")])

    assert len(held) == 5
    for request in held:
        retry_until_rejected(lambda it=request: deliver(cluster.endpoints[1], it))  # type: ignore[misc]
    values = [client.get(f"held/{name}") for name in ("put", "delete", "a", "b", "c", "d")]
    assert [it and it.text for it in values] == ["new", "new", "4", "3", "3", "3"]


def retry_until_rejected(send: Callable[[], Answer]) -> None:
    """Until the window ends, each copy is a replay."""
    ends_at = time.monotonic() + 30
    while (answer := send()).status != 409:
        assert time.monotonic() < ends_at, answer
        time.sleep(0.05)
    assert json.loads(answer.body)["type"] == TYPE


def test_a_late_retry_with_the_errors_key_is_not_applied_again(
    client: Client, cluster: Cluster
) -> None:
    with Proxy(cluster.endpoints[0]) as proxy, Client(proxy.endpoint) as unlucky:
        unlucky.put("late", "0")
        proxy.drops_responses = True
        with pytest.raises(OutcomeUnknownError) as lost:
            unlucky.incr("late", idempotency_window=3, timeout=1)
    key = lost.value.idempotency_key

    def retry_forever() -> None:
        ends_at = time.monotonic() + 30
        while time.monotonic() < ends_at:
            assert client.incr("late", idempotency_key=key) == 1
            time.sleep(0.05)

    with pytest.raises(OutcomeUnknownError, match="window has ended") as late:
        retry_forever()
    assert late.value.code == "stamp-rejected"
    assert client.incr("late", 0) == 1


def test_a_client_keeps_writing_after_a_restart_of_all_nodes(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, "--nodes", "1")
    try:
        with Client(cluster.endpoints, timeout=20) as client:
            for count in (1, 3):
                assert client.incr("n") == count
                cluster.stop("n1")
                cluster.start("n1")
                assert client.batch([Incr("n"), Incr("other")])[0].number == count + 1
    finally:
        cluster.close()
