"""Random commands with edge arguments.

No key expires while a test runs: each expiry is invalid, in the past, or at least 11 days away.
"""

import hashlib
import re
from random import Random

from differential.wire import Command

INT_MAX, INT_MIN = 2**63 - 1, -(2**63)
NOT_INTEGERS = ["", "x", "1.5", " 1", "1 ", "+1", "01", "-0", "1e3", INT_MAX + 1, INT_MIN - 1]
KEYS: list[str | bytes] = ["{t}a", "{t}b", "{t}c", b"{t}\xff\x00\r\n", "{t}" + "k" * 4000]
HASHES = ["{t}g", "{t}h"]
OTHER_TAGS = ["{u}a", "plain", "{}"]
INVALID_KEYS = ["", "{t}" + "k" * 4094]
CACHED_SCRIPTS = ["return {KEYS, ARGV}", "#!lua flags=no-writes\nreturn 2", "return +"]
DIGESTS = [hashlib.sha1(script.encode()).hexdigest() for script in CACHED_SCRIPTS]
# Relative expiries are this far apart, in seconds. Absolute expiries are after the year 2200.
TTL_STEP = 1_000_000
FUTURE = 8_000_000_000

# Repetition makes a choice more likely.
POOLS: dict[str, list[object]] = {
    "key": [*KEYS[:3] * 6, *KEYS, *HASHES, *OTHER_TAGS, *INVALID_KEYS],
    "hash": [*HASHES * 10, *KEYS[:2], "plain", *INVALID_KEYS],
    "value": [
        *["", "a", "text", b"\x00\xff\r\n", "é", "base64:AA==", '{"f":"1"}', "v" * 1500],
        *[0, 1, -1, 10, 41, INT_MAX, INT_MIN, "0.5", "1e2", "inf", "nan", "007", " 1"],
    ],
    "field": ["f", "f", "g", "g", "n", "", b"\xff", "base64:", '"\\', "f" * 200],
    "integer": [*[0, 1, -1, 5, -7, 2**32, INT_MAX, INT_MIN] * 4, *NOT_INTEGERS],
    "index": [*[0, 1, 2, 3, -1, -2, -5, 100, -100, INT_MAX, INT_MIN] * 3, *NOT_INTEGERS],
    "offset": [*[0, 1, 3, 20, 2000] * 4, -1, 2**29, 2**40, INT_MAX, *NOT_INTEGERS],
    "count": [*[0, 1, 2, 100, -1, -3] * 4, 2**40, INT_MAX, INT_MIN, *NOT_INTEGERS],
    "float": [
        *["0", "1", "-1", "0.5", "-0.25", "0.1", "1.5e3", "1E-2", ".5", "5.", "+2", "-0"] * 2,
        *["", "x", " 1", "1 ", "inf", "-Infinity", "nan", "1e", "1_0", "0x10", "1e30", "-1e-30"],
        *["1e400", "1e5000", "1e-5000"],
    ],
    "seconds": [*[TTL_STEP, 2 * TTL_STEP, 3 * TTL_STEP] * 6, 0, -1, INT_MAX, INT_MIN, "x", "1.5"],
    "millis": [*[TTL_STEP * 1000, TTL_STEP * 2000] * 9, 0, -1, INT_MAX, INT_MIN, "x", ""],
    "at": [*[FUTURE, FUTURE + 1] * 8, 1, 0, -1, INT_MAX // 1000, INT_MAX, INT_MIN, "x"],
    "at_millis": [
        *[FUTURE * 1000 + millis for millis in (0, 499, 500, 1000)] * 4,
        *[1, 0, -1, INT_MAX, INT_MIN, "x"],
    ],
    "pattern": ["*", "{t}*", "{t}?", "*[a-c]", "*[^a]", "[", "\\{*", "f*", "?", "", "plain", "**"],
    "database": [*[0, 1] * 6, 16, -1, 2**31, "x"],
    "name": ["app", "", "a b", "a\n"],
    "digest": [*DIGESTS * 2, DIGESTS[0].upper(), "0" * 40, "x"],
    "script": [*CACHED_SCRIPTS],
    "key_count": [0, 1, 1, 1, 2, -1, 9, "x"],
}

# `<pool>` is a word from a pool. `[a|b]` is a choice or nothing, and `[a|b]*` is up to three choices.
EXPIRY = "EX <seconds>|PX <millis>|EXAT <at>|PXAT <at_millis>"
# Commands on keys, which also run in transactions and scripts.
DATA = [
    *["SET <key> <value>", "HSET <hash> <field> <value> [<field> <value>]*"] * 5,
    *[f"SET <key> <value> [NX|XX|GET|KEEPTTL|{EXPIRY}]*"] * 5,
    *[f"GETEX <key> [PERSIST|{EXPIRY}]*"] * 2,
    *[f"{name} <key>" for name in ("GET", "GETDEL", "STRLEN", "INCR", "DECR", "TYPE", "PERSIST")],
    *[f"{name} <key>" for name in ("TTL", "PTTL", "EXPIRETIME", "PEXPIRETIME")],
    *[f"{name} <key> <value>" for name in ("SETNX", "GETSET", "APPEND")],
    *[f"{name} <key> [<key>]*" for name in ("MGET", "DEL", "UNLINK", "EXISTS", "TOUCH")],
    *[f"{name} <key> <value> [<key> <value>]*" for name in ("MSET", "MSETNX")],
    *[f"{name} <key> <index> <index>" for name in ("GETRANGE", "SUBSTR")],
    *[f"{name} <key> <integer>" for name in ("INCRBY", "DECRBY")],
    *[f"{name} <key> <key>" for name in ("RENAME", "RENAMENX")],
    "SETEX <key> <seconds> <value>",
    "PSETEX <key> <millis> <value>",
    "SETRANGE <key> <offset> <value>",
    "INCRBYFLOAT <key> <float>",
    "COPY <key> <key> [REPLACE|REPLACE|DB <database>]*",
    "EXPIRE <key> <seconds> [NX|XX|GT|LT]*",
    "PEXPIRE <key> <millis> [NX|XX|GT|LT]",
    "EXPIREAT <key> <at> [NX|XX|GT|LT]",
    "PEXPIREAT <key> <at_millis> [NX|XX|GT|LT]*",
    *[f"{name} <hash>" for name in ("HGETALL", "HKEYS", "HVALS", "HLEN")],
    *[f"{name} <hash> <field>" for name in ("HGET", "HSTRLEN", "HEXISTS")],
    *[f"{name} <hash> <field> [<field>]*" for name in ("HMGET", "HDEL")],
    "HMSET <hash> <field> <value> [<field> <value>]*",
    "HSETNX <hash> <field> <value>",
    "HINCRBY <hash> <field> <integer>",
    "HINCRBYFLOAT <hash> <field> <float>",
    "HSCAN <hash> 0 [MATCH <pattern>|COUNT <count>|TYPE hash]*",
    "HRANDFIELD <hash> [<count>|<count> WITHVALUES]",
    "PING [<value>]",
    "ECHO <value>",
    "TIME",
    "NOSUCH [a|b]*",
]
# Commands on the connection that can be queued, and that scripts must not call.
QUEUED = [
    "CLIENT [GETNAME|SETNAME <name>|ID|NO-EVICT off|NOSUCH]",
    "CONFIG [GET maxmemory-policy|GET nosuch|NOSUCH]",
    "SCRIPT [KILL|NOSUCH]",
    "AUTH [secret|default secret|nobody secret]",
    "UNWATCH",
]
# Commands that run only outside transactions and scripts.
ALONE = [
    *["SELECT <database>", "KEYS <pattern>", "DBSIZE", "INFO keyspace"] * 2,
    *["SCAN 0 COUNT 1000 [MATCH <pattern>|TYPE string|TYPE hash|TYPE list|COUNT 0]*"] * 2,
    "HELLO [2|3|3|4|x|3 SETNAME <name>|2 AUTH default secret|3 AUTH nobody secret]",
    "FLUSHDB [SYNC|ASYNC]",
    "FLUSHALL [SYNC|ASYNC]",
    "SCRIPT [LOAD <script>|LOAD <script>|EXISTS <digest> <digest>|FLUSH|FLUSH async]",
    *[f"{name} <script> <key_count> <key> [<value>]" for name in ("EVAL", "EVAL_RO")],
    *[f"{name} <digest> <key_count> <key> [<value>]" for name in ("EVALSHA", "EVALSHA_RO")],
    "COMMAND GETKEYS [GET a|MSET a 1 b 2|RENAME a b|EVAL x 1 a b|EVAL x 0|EVAL x 2 a|PING a|GET|NOSUCH a]",
    "COMMAND NOSUCH",
    "EXEC",
    "DISCARD",
    "RESET",
]


def draw(random: Random, templates: list[str]) -> Command:
    """A command from one of the templates, sometimes in lower case or with a missing or extra word."""

    def choose(group: re.Match[str]) -> str:
        count = random.choice([0, 1, 1, 2, 3] if group[2] else [0, 1, 1, 1])
        return " ".join(random.choices(group[1].split("|"), k=count))

    def fill(word: str) -> bytes:
        if not word.startswith("<"):
            return (word.lower() if random.random() < 0.2 else word).encode()
        value = random.choice(POOLS[word[1:-1]])
        return value if isinstance(value, bytes) else str(value).encode()

    template = re.sub(r"\[(.*?)\](\*?)", choose, random.choice(templates))
    words = [fill(word) for word in template.split()]
    match random.randrange(40):
        # `INFO` and `COMMAND` alone describe the server.
        case 0 if len(words) > (2 if template.startswith(("INFO", "COMMAND")) else 1):
            words.pop()
        case 1:
            words.append(b"extra")
    return tuple(words)
