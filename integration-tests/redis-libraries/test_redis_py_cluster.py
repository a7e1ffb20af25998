"""redis-py's Cluster client, over RESP2 and RESP3."""

import pytest
from redis.cluster import RedisCluster

from support import HOST, flatten, in_threads


@pytest.fixture(params=[2, 3], ids=["resp2", "resp3"])
def client(cluster_server, request):
    with RedisCluster(HOST, cluster_server.port(), protocol=request.param) as client:
        yield client


def test_keys_in_many_slots_are_written_scanned_and_deleted(client, key):
    values = {f"{key}:{number}".encode(): b"%d" % number for number in range(30)}
    assert all(client.mset_nonatomic(values))
    assert client.mget_nonatomic(list(values)) == list(values.values())
    assert sorted(client.scan_iter(match=f"{key}:*")) == sorted(values)
    assert client.delete(*values) == 30
    assert client.exists(*values) == 0


def test_a_pipeline_spans_slots(client, key):
    pipeline = client.pipeline()
    for number in range(20):
        pipeline.incrby(f"{key}:{number}", number)
    assert pipeline.execute() == list(range(20))


def test_a_transaction_uses_one_slot(client, key):
    with client.pipeline(transaction=True) as pipeline:
        pipeline.incr(f"{{{key}}}count").hset(f"{{{key}}}hash", "field", "value")
        assert pipeline.execute() == [1, 1]
    assert client.hgetall(f"{{{key}}}hash") == {b"field": b"value"}


def test_a_lock_has_one_owner(client, key):
    with client.lock(key, timeout=30) as lock:
        assert not client.lock(key).acquire(blocking=False)
        assert lock.extend(60)
        assert 80 < client.ttl(key) <= 90
    assert client.exists(key) == 0


def test_concurrent_increments_are_exact(client, key):
    counts = in_threads(4, lambda _: [client.incr(key) for _ in range(25)])
    assert sorted(flatten(counts)) == list(range(1, 101))
