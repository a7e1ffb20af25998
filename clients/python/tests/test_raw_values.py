"""Large values travel as raw bytes, unless a node has only JSON."""

from __future__ import annotations

import asyncio
import json
import struct

import pytest
from cluster import Cluster
from network import EPOCH, SILENT, Network

from ringkv import Append, AsyncClient, Client, Get, Put
from ringkv._core.batches import batch
from ringkv._core.documents import Reader, document_in
from ringkv._core.effects import Send
from ringkv._core.wire import RAW_VALUES, Answer

JSON = "application/json"
LARGE = bytes(range(256))
STORED = json.dumps({"results": [{"status": 204, "version": 5}]}).encode()
FROM_OLD_NODE = Answer(200, {**EPOCH, "content-type": JSON}, STORED)
FROM_NEW_NODE = Answer(
    200, {**EPOCH, "content-type": RAW_VALUES}, struct.pack(">I", len(STORED)) + STORED
)
UNSUPPORTED = Answer(
    415,
    EPOCH,
    json.dumps(
        {"status": 415, "code": "unsupported-media-type", "outcome": "not_applied"}
    ).encode(),
)


def formats_sent(network: Network, calls: int) -> list[str]:
    """Puts a large value several times, and returns the content type of each request."""
    nodes = network.nodes()
    for _ in range(calls):
        assert network.run(batch(nodes, [Put("k", LARGE)], False, 5.0))[0].version == 5
    return [it.request.headers["Content-Type"] for it in network.asked if isinstance(it, Send)]


def test_only_a_node_that_has_responded_with_raw_values_gets_them() -> None:
    assert formats_sent(Network([FROM_OLD_NODE, FROM_OLD_NODE]), 2) == [JSON, JSON]
    assert formats_sent(Network([FROM_NEW_NODE, FROM_NEW_NODE]), 2) == [JSON, RAW_VALUES]


def test_a_rejected_or_lost_request_is_sent_again_as_json() -> None:
    for failure in (UNSUPPORTED, SILENT):
        network = Network([FROM_NEW_NODE, failure, FROM_OLD_NODE])
        assert formats_sent(network, 2) == [JSON, RAW_VALUES, JSON]


def test_a_response_can_arrive_in_pieces_of_any_size() -> None:
    body = FROM_NEW_NODE.body + struct.pack(">II", 0, len(LARGE)) + LARGE
    for size in range(1, len(body) + 1):
        pieces = [body[start : start + size] for start in range(0, len(body), size)]
        document = document_in(Answer(200, FROM_NEW_NODE.headers, pieces=pieces), "results")
        assert document["results"][0]["value"] == LARGE


def test_a_piece_is_released_once_it_is_read() -> None:
    pieces = [b"ab", b"cd", b"ef"]
    reader = Reader(pieces)
    assert reader.read(3) == b"abc"
    assert pieces == [b"ef"]


def test_a_value_may_have_the_media_type_of_the_format(client: Client) -> None:
    client.put("raw-type", LARGE, content_type=RAW_VALUES)
    value = client.get("raw-type")
    assert value is not None
    assert value.data == LARGE


def test_a_truncated_value_is_never_returned() -> None:
    body = FROM_NEW_NODE.body + struct.pack(">II", 0, 4) + b"abc"
    with pytest.raises(ValueError, match="ends within a value"):
        document_in(Answer(200, FROM_NEW_NODE.headers, body), "results")


def test_values_of_any_size_and_kind_come_back(cluster: Cluster, client: Client) -> None:
    values = [b"", b"\xff", LARGE * 400, "\u00e4\n".encode() * 5000]
    values += [unit * size for unit in (b"a", b"\xff") for size in (93, 94, 127, 128)]
    pairs = {f"{{raw}}/{index:02}": value for index, value in enumerate(values)}
    puts = [Put(key, value) for key, value in pairs.items()]
    gets = [Get(key) for key in pairs]

    async def read_async() -> list[bytes]:
        async with AsyncClient(cluster.endpoints, timeout=20) as reader:
            return [it.value.data for it in await reader.batch(gets) if it.value]

    # The first request is JSON.
    for _ in range(2):
        client.batch(puts)
        assert [it.value.data for it in client.batch(gets) if it.value] == values
    assert asyncio.run(read_async()) == values

    client.txn([Append(key, LARGE) for key in pairs])
    appended = [value + LARGE for value in values]
    assert [it.value.data for it in client.txn(gets) if it.value] == appended
    assert [it.value.data for it in client.batch(gets, atomic=True) if it.value] == appended
    assert [value.data for _, value in client.scan("{raw}/")] == appended
