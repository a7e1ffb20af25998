"""redis-py sends a whole pipeline before it reads, and sends it again after a timeout or a disconnect."""

import os
import signal
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import urlsplit

import redis

from cluster import Cluster
from support import HOST, wait_until


def test_a_long_pipeline_runs_once(server, key):
    # Writes to one key share an fsync. Varying only the first keys keeps the test short.
    distinct = int(os.environ.get("RINGKV_PIPELINE_KEYS", "20000"))
    with redis.Redis(HOST, server.port()) as client:
        pipeline = client.pipeline(transaction=False).incr(key)
        for number in range(400_000):
            pipeline.set(f"{key[:8]}:{min(number, distinct)}", 1)
        assert pipeline.execute() == [1] + [True] * 400_000
        assert client.get(key) == b"1"


def test_a_pipeline_with_large_values_in_both_directions(server, key):
    value = os.urandom(100_000)
    with redis.Redis(HOST, server.port()) as client:
        pipeline = client.pipeline(transaction=False).incr(key)
        for number in range(200):
            pipeline.set(f"{key}:{number}", value).get(f"{key}:{number}")
        assert pipeline.execute() == [1] + [True, value] * 200


def test_a_node_that_stops_reports_which_commands_it_has_executed(tmp_path):
    keys = [f"counter:{number}" for number in range(60_000)]
    cluster = Cluster(tmp_path, "--redis")
    stopping, other = (
        redis.Redis(HOST, urlsplit(endpoint).port + 2) for endpoint in cluster.endpoints[:2]
    )
    try:
        pipeline = stopping.pipeline(transaction=False)
        for key in keys:
            pipeline.incr(key)
        with ThreadPoolExecutor(1) as pool:
            running = pool.submit(pipeline.execute, raise_on_error=False)
            wait_until(lambda: other.exists(keys[0]))
            os.kill(int((tmp_path / "n1" / "pid").read_text()), signal.SIGTERM)
            replies = running.result()
        assert str(replies[-1]) == "not executed: the node is stopping"
        executed = {key for key, reply in zip(keys, replies, strict=True) if reply == 1}
        unknown = {key for key, reply in zip(keys, replies, strict=True) if "unknown" in str(reply)}
        stored = {key.decode() for key in other.keys("counter:*")}
        assert executed <= stored <= executed | unknown
        in_order = sorted(stored)
        for start in range(0, len(in_order), 10_000):
            assert set(other.mget(in_order[start : start + 10_000])) == {b"1"}
    finally:
        stopping.close()
        other.close()
        cluster.close()
