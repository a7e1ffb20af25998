"""valkey-glide's standalone client, over RESP2 and RESP3, and its Cluster client."""

from collections.abc import Iterator
from contextlib import closing

import pytest
from glide_sync import (
    Batch,
    GlideClient,
    GlideClientConfiguration,
    GlideClusterClient,
    GlideClusterClientConfiguration,
    NodeAddress,
    ProtocolVersion,
    Script,
)

from support import HOST, Server

# The default of 250 ms is too short for a failover, and for a busy machine.
TIMEOUT_MS = 10_000


@pytest.fixture(params=[ProtocolVersion.RESP2, ProtocolVersion.RESP3], ids=["resp2", "resp3"])
def client(server: Server, request: pytest.FixtureRequest) -> Iterator[GlideClient]:
    addresses = [NodeAddress(HOST, server.port())]
    config = GlideClientConfiguration(addresses, request_timeout=TIMEOUT_MS, protocol=request.param)
    with closing(GlideClient.create(config)) as client:
        yield client


def test_strings_and_hashes_are_written_and_read(client: GlideClient, key: str) -> None:
    assert client.mset({f"{key}a": "1", f"{key}b": "2"}) == "OK"
    assert client.incrby(f"{key}a", 4) == 5
    assert client.mget([f"{key}a", f"{key}b", f"{key}c"]) == [b"5", b"2", None]
    assert client.hset(key, {"name": "Ada"}) == 1
    assert client.hgetall(key) == {b"name": b"Ada"}


def test_a_transaction_aborts_if_a_watched_key_changes(client: GlideClient, key: str) -> None:
    batch = Batch(is_atomic=True).incr(key).get(key)
    client.watch([key])
    client.set(key, "7")
    assert client.exec(batch, raise_on_error=True) is None
    assert client.exec(batch, raise_on_error=True) == [8, b"8"]


def test_a_script_is_loaded_on_demand(client: GlideClient, key: str) -> None:
    script = Script(f"return redis.call('INCRBY', KEYS[1], ARGV[1]) -- {key}")
    assert [client.invoke_script(script, [key], ["3"]) for _ in range(2)] == [3, 6]


def test_the_cluster_client_reaches_keys_in_all_slots(cluster_server: Server, key: str) -> None:
    addresses = [NodeAddress(HOST, cluster_server.port())]
    config = GlideClusterClientConfiguration(addresses, request_timeout=TIMEOUT_MS)
    with closing(GlideClusterClient.create(config)) as client:
        assert client.mset({f"{key}{number}": "v" for number in range(10)}) == "OK"
        assert client.mget([f"{key}{number}" for number in range(10)]) == [b"v"] * 10
