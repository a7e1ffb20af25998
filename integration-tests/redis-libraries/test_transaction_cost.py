"""Thousands of commands on one large value fit in a transaction or script."""

from collections.abc import Iterator

import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from support import Server

FIELDS = 15_000
COMMANDS = 8_000


@pytest.fixture
def client(server: Server) -> Iterator[redis.Redis]:
    """A client that does not retry, so that no error is hidden."""
    with redis.Redis.from_url(server.url(), retry=Retry(NoBackoff(), 0)) as client:
        yield client


def large_hash(client: redis.Redis, key: str) -> dict[bytes, bytes]:
    """Stores a hash of about 500 KB."""
    fields = {b"f%d" % number: b"%022d" % number for number in range(FIELDS)}
    assert client.hset(key, items=[word for pair in fields.items() for word in pair]) == FIELDS
    return fields


def test_a_transaction_sets_thousands_of_fields_of_a_large_hash(
    client: redis.Redis, key: str
) -> None:
    fields, pipeline = large_hash(client, key), client.pipeline()
    for number in range(COMMANDS):
        fields[b"f%d" % number] = b"new"
        pipeline.hset(key, f"f{number}", "new")
    assert pipeline.execute() == [0] * COMMANDS
    assert client.hgetall(key) == fields


def test_a_script_mixes_thousands_of_commands_on_a_large_hash(
    client: redis.Redis, key: str
) -> None:
    script = """
    for number = 0, ARGV[1] - 1 do
        local value = redis.call('HGET', KEYS[1], 'f' .. number)
        redis.call('HDEL', KEYS[1], 'f' .. number)
        redis.call('HINCRBY', KEYS[1], 'sum', tonumber(value))
        redis.call('EXPIRE', KEYS[1], 1000)
    end
    return redis.call('HLEN', KEYS[1])
    """
    count = COMMANDS // 4
    large_hash(client, key)
    assert client.eval(script, 1, key, count) == FIELDS - count + 1
    assert client.hmget(key, ["sum", "f0"]) == [b"%d" % sum(range(count)), None]
    assert 900 < client.ttl(key) <= 1000


def test_a_transaction_edits_a_large_string_thousands_of_times(
    client: redis.Redis, key: str
) -> None:
    length, count = 1_000_000, COMMANDS // 2
    client.set(key, b"." * length)
    pipeline, expected = client.pipeline(), list[object]()
    for number in range(count):
        pipeline.append(key, "a")
        pipeline.setrange(key, number, "s")
        pipeline.getrange(key, number, number + 1)
        expected += [length + number + 1, length + number + 1, b"s."]
    assert pipeline.execute() == expected
    assert client.get(key) == b"s" * count + b"." * (length - count) + b"a" * count
