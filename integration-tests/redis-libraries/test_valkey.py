"""The commands that ringkv takes from Valkey.

If VALKEY_SERVER names a binary of Valkey 9, the same tests run against it as the control.
"""

import os
from contextlib import closing

import pytest

from differential.wire import Connection, command
from servers import run_redis, run_ringkv

SYNTAX = "-ERR syntax error"
WRONG_TYPE = "-WRONGTYPE Operation against a key holding the wrong kind of value"
# Each command with its reply. `K` and `H` stand for two keys of one test.
STEPS = [
    ("SET K a IFEQ a", "$-1"),
    ("SET K a IFEQ a GET", "$-1"),
    ("DELIFEQ K a", ":0"),
    ("EXISTS K", ":0"),
    ("SET K a EX 1000", "+OK"),
    ("SET K b IFEQ x", "$-1"),
    ("SET K b IFEQ x GET", "$a"),
    ("SET K b GET ifeq a KEEPTTL", "$a"),
    ("PERSIST K", ":1"),
    ("APPEND K c", ":2"),
    ("SET K d IFEQ bc PXAT 8000000000000", "+OK"),
    ("PEXPIRETIME K", ":8000000000000"),
    ("SET K e IFEQ d", "+OK"),
    ("TTL K", ":-1"),
    ("SET K f IFEQ e NX", SYNTAX),
    ("SET K f XX IFEQ e", SYNTAX),
    ("SET K f IFEQ x IFEQ e", SYNTAX),
    ("SET K f IFEQ", SYNTAX),
    ("SET K f IFEQ x EX 0", "-ERR invalid expire time in 'set' command"),
    ("DELIFEQ K x", ":0"),
    ("DELIFEQ K e", ":1"),
    ("GET K", "$-1"),
    ("SET K a", "+OK"),
    ("SET K b IFEQ a EXAT 1", "+OK"),
    ("EXISTS K", ":0"),
    ("HSET H f v g w", ":2"),
    ("SET H a IFEQ b", WRONG_TYPE),
    ("DELIFEQ H b", WRONG_TYPE),
    ("HSCAN H 0 NOVALUES", "*[$0, *[$f, $g]]"),
    ("HSCAN H 0 novalues MATCH f NOVALUES", "*[$0, *[$f]]"),
    ("HSCAN H 0 MATCH NOVALUES", "*[$0, *]"),
    ("HSCAN K 0 NOVALUES", "*[$0, *]"),
]
CALL = """
local reply = server.pcall(unpack(ARGV))
return server == redis and reply
"""


@pytest.fixture(scope="module", params=["ringkv"] + ["valkey"] * ("VALKEY_SERVER" in os.environ))
def connection(request, tmp_path_factory):
    directory = tmp_path_factory.mktemp(request.param)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("KVNODE_REDIS_REJECT_CLUSTER", "true")
        if request.param == "valkey":
            running = run_redis(directory, binary=os.environ["VALKEY_SERVER"])
        else:
            running = run_ringkv(directory)
        with running as server, closing(Connection(server.port())) as connection:
            yield connection


def commands(key):
    names = {"K": f"{key}-string", "H": f"{key}-hash"}
    return [command(*(names.get(word, word) for word in line.split())) for line, _ in STEPS]


def assert_replies(replies):
    lines = [line for line, _ in STEPS]
    assert list(zip(lines, map(repr, replies), strict=True)) == STEPS


def test_single_commands(connection, key):
    assert_replies([connection.call(*words) for words in commands(key)])


def test_in_a_pipeline(connection, key):
    assert_replies(connection.pipeline(commands(key)))


def test_in_a_transaction(connection, key):
    replies = connection.pipeline([command("MULTI"), *commands(key), command("EXEC")])
    assert_replies(replies[-1].items)


def test_in_scripts(connection, key):
    assert_replies([connection.call("EVAL", CALL, 0, *words) for words in commands(key)])


def test_the_server_can_look_standalone(connection):
    reply = connection.call("CLUSTER", "SLOTS")
    assert repr(reply) == "-ERR This instance has cluster support disabled"
    assert b"\r\narch_bits:64\r\n" in connection.call("INFO", "server").text
