"""Random commands give the same replies and data in ringkv as in Redis.

RINGKV_SEED chooses the commands. RINGKV_REDIS_ROUNDS makes the run longer.
"""

import os
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from random import Random

import pytest

from differential.commands import ALONE, DATA, QUEUED
from differential.differences import DIFFERENCES, Difference
from differential.run import Round
from differential.wire import Connection, Reply, command
from servers import run_redis, run_ringkv
from support import Server

SEED = int(os.environ.get("RINGKV_SEED", "0"))
ROUNDS = int(os.environ.get("RINGKV_REDIS_ROUNDS", "3"))
EPISODES = 300
DOCS = Path(__file__).parents[2] / "docs"

Servers = tuple[Server, Server]
Pair = tuple[Connection, Connection]


@pytest.fixture(scope="module")
def servers(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Servers]:
    """Redis and ringkv for this module alone, because it flushes all databases."""
    if request.config.getoption("server"):
        pytest.skip("the comparison needs both servers")
    # In this encoding, hashes keep the order of their fields.
    ordered_hashes = ["--hash-max-listpack-value", "1000000"]
    with ExitStack() as stack:
        redis = stack.enter_context(run_redis(tmp_path_factory.mktemp("redis"), *ordered_hashes))
        with closing(Connection(redis.port())) as control:
            if b"redis_version:7.0." not in control.call("INFO", "server").text:
                pytest.skip("ringkv has the replies of Redis 7.0, and another version is installed")
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("KVNODE_REDIS_ALLOW_FLUSH", "true")
            ringkv = stack.enter_context(run_ringkv(tmp_path_factory.mktemp("ringkv")))
        yield redis, ringkv


@pytest.fixture
def pair(servers: Servers) -> Iterator[Pair]:
    """Connections to an empty Redis and an empty ringkv."""
    with (
        closing(Connection(servers[0].port())) as redis,
        closing(Connection(servers[1].port())) as ringkv,
    ):
        assert redis.call("FLUSHALL") == ringkv.call("FLUSHALL")
        yield redis, ringkv


@pytest.mark.parametrize("number", range(ROUNDS), ids=lambda it: f"RINGKV_SEED={SEED}-round{it}")
def test_random_commands_have_the_same_replies_and_effects(servers: Servers, number: int) -> None:
    ports = [servers[0].port(), servers[1].port(number), servers[0].port()]
    with ExitStack() as stack:
        redis, ringkv, scratch = (stack.enter_context(closing(Connection(it))) for it in ports)
        Round(Random(f"{SEED}/{number}"), redis, ringkv, scratch).run(EPISODES)


def test_every_command_is_generated(pair: Pair) -> None:
    supported = {name.text.decode().upper() for name in pair[1].call("COMMAND", "LIST").items}
    generated = {template.split()[0] for template in DATA + QUEUED + ALONE} | {"MULTI", "WATCH"}
    # A standalone Redis 7.0 rejects the first three, and the last ends the connection.
    assert supported - generated == {"CLUSTER", "READONLY", "DELIFEQ", "QUIT"}


@pytest.mark.parametrize("difference", DIFFERENCES, ids=lambda it: it.applies.__name__)
def test_an_accepted_difference_is_documented_and_real(pair: Pair, difference: Difference) -> None:
    pages = [(DOCS / name).read_text() for name in ("redis.md", "redis-transactions.md")]
    assert difference.docs in " ".join(" ".join(pages).split())
    assert pair[0].pipeline(difference.example) != pair[1].pipeline(difference.example)


LONG_KEY = "k" * 5000
SIMILAR_STRINGS = """
local seen, count, padding = {}, 0, ('x'):rep(ARGV[1])
for i = 1, 40000 do seen[string.format('%05d', i) .. padding] = true end
for _ in pairs(seen) do count = count + 1 end
return count
"""
NESTED = "local t = {} for i = 2, ARGV[1] do t = {a = t} end return #cjson.encode(cjson.decode(cjson.encode(t))) + 0"
CASES = {
    "invalid_keys_are_missing": [
        command("SET", "a", 1),
        *(command(name, key) for name in ("GET", "TTL", "DEL", "WATCH") for key in ("", LONG_KEY)),
        command("MGET", "", "a", LONG_KEY),
        command("EVAL", "return {KEYS, redis.call('GET', KEYS[1])}", 2, "", "a"),
        command("MULTI"),
        command("MGET", "", "a", "b"),
        command("DEL", "", "a", "b"),
        command("EXEC"),
    ],
    "info_counts_keys": [
        command("INFO", "keyspace"),
        *(command("MSET", *(f"{{{tag}}}{it}" for it in range(1500))) for tag in "tu"),
        command("SELECT", 12),
        command("HSET", "h", "f", 1),
        command("INFO", "keyspace"),
    ],
    "read_only_scripts_reject_getex": [command("EVAL_RO", "redis.call('GETEX', 'a')", 0)],
    "unknown_subcommands_abort": [command("MULTI"), command("CLIENT", "NOSUCH"), command("EXEC")],
    "cjson_nests_1000_levels": [command("EVAL", NESTED, 0, depth) for depth in (1000, 1001)],
    "similar_strings_do_not_collide": [command("EVAL", SIMILAR_STRINGS, 0, n) for n in (200, 400)],
}


@pytest.mark.parametrize("case", CASES)
def test_a_fixed_case_has_the_same_replies(pair: Pair, case: str) -> None:
    expected: list[Reply] = pair[0].pipeline(CASES[case])
    assert pair[1].pipeline(CASES[case]) == expected
