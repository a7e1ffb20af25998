"""redis-py's standalone client, over RESP2 and RESP3."""

import time
from contextlib import ExitStack

import pytest
import redis
from redis.exceptions import LockNotOwnedError, NoScriptError, ResponseError, WatchError

from support import flatten, in_threads, wait_until

TRANSFER = """
if tonumber(redis.call('GET', KEYS[1])) < tonumber(ARGV[1]) then
    return 0
end
redis.call('DECRBY', KEYS[1], ARGV[1])
redis.call('INCRBY', KEYS[2], ARGV[1])
return 1
"""


@pytest.fixture(params=[2, 3], ids=["resp2", "resp3"])
def connect(server, request):
    with ExitStack() as clients:

        def connect(node=0, database=0):
            client = redis.Redis.from_url(server.url(database, node), protocol=request.param)
            return clients.enter_context(client)

        yield connect


@pytest.fixture
def client(connect):
    return connect()


def test_a_lock_has_one_owner(connect, key):
    first, second = (connect(node).lock(key, timeout=30) for node in range(2))
    assert first.acquire(blocking=False)
    assert not second.acquire(blocking_timeout=0.15)
    assert (first.owned(), second.owned(), second.locked()) == (True, False, True)
    first.release()
    assert second.acquire(blocking=False)
    second.release()
    assert not first.locked()


def test_a_lock_is_extended_and_reacquired(client, key):
    with client.lock(key, timeout=30) as lock:
        assert lock.extend(60)
        assert 80 < client.ttl(key) <= 90
        assert lock.extend(50, replace_ttl=True)
        assert 40 < client.ttl(key) <= 50
        assert lock.reacquire()
        assert 20 < client.ttl(key) <= 30
    assert client.exists(key) == 0


def test_an_expired_owner_cannot_change_the_lock(client, key):
    expired, current = client.lock(key, timeout=0.1), client.lock(key, timeout=30)
    assert expired.acquire(blocking=False)
    assert current.acquire(blocking_timeout=10)
    with pytest.raises(LockNotOwnedError):
        expired.extend(10)
    with pytest.raises(LockNotOwnedError):
        expired.release()
    assert current.owned()


def test_a_contended_lock_loses_no_update(connect, client, key):
    def work(node):
        client = connect(node)
        for _ in range(10):
            with client.lock(f"{key}:lock", timeout=30, sleep=0.005, blocking_timeout=30):
                count = int(client.get(key) or 0)
                time.sleep(0.001)
                client.set(key, count + 1)

    in_threads(4, work)
    assert client.get(key) == b"40"


def test_the_default_pipeline_reads_its_own_writes(client, key):
    pipeline = client.pipeline().set(key, 1).incrby(key, 4).expire(key, 100).get(key)
    assert pipeline.delete(key).get(key).execute() == [True, 5, True, b"5", 1, None]


def test_the_default_pipeline_accepts_keys_without_a_common_tag(client, key):
    names = [f"{key}:{number}" for number in range(20)]
    pipeline = client.pipeline()
    for number, name in enumerate(names):
        pipeline.set(name, number).incr(name)
    assert pipeline.execute() == flatten([True, number + 1] for number in range(20))
    assert client.mget(names) == [b"%d" % (number + 1) for number in range(20)]


def test_a_failed_command_does_not_roll_back_a_pipeline(client, key):
    pipeline = client.pipeline().set(key, "a").incr(key).append(key, "b")
    stored, error, length = pipeline.execute(raise_on_error=False)
    assert (stored, type(error), length) == (True, ResponseError, 2)
    assert client.get(key) == b"ab"


def test_a_malformed_command_aborts_a_pipeline(client, key):
    with pytest.raises(ResponseError, match="wrong number of arguments"):
        client.pipeline().set(key, "a").execute_command("GET").execute()
    assert client.get(key) is None


def test_pipelines_with_one_tag_do_not_interleave(connect, key):
    def work(node):
        pipeline = connect(node).pipeline()
        return [pipeline.incr(f"{{{key}}}a").incr(f"{{{key}}}b").execute() for _ in range(15)]

    assert sorted(flatten(in_threads(4, work))) == [[count, count] for count in range(1, 61)]


def test_watch_detects_a_write_by_another_client(connect, client, key):
    with client.pipeline() as pipeline:
        pipeline.watch(key)
        connect(1).set(key, "theirs")
        pipeline.multi()
        with pytest.raises(WatchError):
            pipeline.set(key, "ours").execute()
    assert client.get(key) == b"theirs"


def test_a_watch_loop_loses_no_update(connect, client, key):
    source, target = f"{{{key}}}source", f"{{{key}}}target"
    client.mset({source: 100, target: 0})

    def move_one(pipeline):
        left, moved = map(int, pipeline.mget(source, target))
        pipeline.multi()
        pipeline.set(source, left - 1).set(target, moved + 1)

    def work(node):
        client = connect(node)
        for _ in range(15):
            client.transaction(move_one, source, target)

    in_threads(4, work)
    assert client.mget(source, target) == [b"40", b"60"]


def test_a_registered_script_is_atomic(connect, client, key):
    accounts = [f"{{{key}}}source", f"{{{key}}}target"]
    client.set(accounts[0], 100)

    def work(node):
        transfer = connect(node).register_script(TRANSFER)
        return sum(transfer(keys=accounts, args=[3]) for _ in range(15))

    assert sum(in_threads(4, work)) == 33
    assert client.mget(accounts) == [b"1", b"99"]


def test_a_registered_script_is_loaded_on_first_use(client, key):
    script = client.register_script(
        f"return {{'{key}', 7, {{ARGV[1]}}, redis.call('GET', KEYS[1])}}"
    )
    with pytest.raises(NoScriptError):
        client.evalsha(script.sha, 1, key, "x")
    assert script(keys=[key], args=[b"\0\xff"]) == [key.encode(), 7, [b"\0\xff"], None]
    assert client.script_exists(script.sha) == [True]


def test_a_registered_script_runs_in_a_pipeline(client, key):
    script = client.register_script(f"return redis.call('INCRBY', KEYS[1], ARGV[1]) -- {key}")
    pipeline = client.pipeline().set(key, 1)
    script(keys=[key], args=[2], client=pipeline)
    assert pipeline.get(key).execute() == [True, 3, b"3"]


def test_hash_fields_are_set_read_and_deleted(client, key):
    assert client.hset(key, mapping={"name": "Ada", "visits": 1}) == 2
    assert client.hset(key, "name", "Grace") == 0
    assert not client.hsetnx(key, "name", "Edsger")
    assert client.hincrby(key, "visits", 2) == 3
    fields = {b"name": b"Grace", b"visits": b"3"}
    assert client.hgetall(key) == fields
    assert dict(client.hscan_iter(key)) == fields
    assert sorted(client.hkeys(key)) == sorted(fields)
    assert sorted(client.hvals(key)) == sorted(fields.values())
    assert client.hmget(key, ["name", "missing"]) == [b"Grace", None]
    assert (client.type(key), client.hlen(key), client.hexists(key, "name")) == (b"hash", 2, True)
    with pytest.raises(ResponseError, match="WRONGTYPE"):
        client.get(key)
    assert client.hdel(key, "name", "visits", "missing") == 2
    assert (client.exists(key), client.hgetall(key)) == (0, {})


def test_a_hash_keeps_its_ttl_and_expires(client, key):
    client.pipeline().hset(key, "a", 1).expire(key, 100).execute()
    client.hset(key, "b", 2)
    assert 90 < client.ttl(key) <= 100
    assert client.pexpire(key, 50)
    wait_until(lambda: client.hgetall(key) == {})


def test_concurrent_hash_increments_are_exact(connect, client, key):
    def work(node):
        client = connect(node)
        return [client.hincrby(key, "count") for _ in range(25)]

    assert sorted(flatten(in_threads(4, work))) == list(range(1, 101))
    assert client.hget(key, "count") == b"100"


@pytest.mark.usefixtures("bystander")
def test_databases_are_separate(connect, key):
    cleared, kept = connect(database=14), connect(database=15)
    assert cleared.set(key, 14, nx=True)
    assert kept.set(key, 15, nx=True)
    assert list(cleared.scan_iter()) == [key.encode()]
    assert cleared.flushdb()
    assert (cleared.get(key), kept.get(key)) == (None, b"15")
