"""The documented differences that random commands would meet. Such commands are not sent.

Each difference quotes the docs and has an example. A test fails if the docs lose the sentence, or if the example
stops differing.
"""

import re
from collections.abc import Callable
from dataclasses import dataclass
from decimal import Context, Decimal
from enum import Enum, auto
from functools import cached_property

from differential.wire import Command, Reply, command, name_of

KEY_BYTES_MAX = 4096
MULTI_KEY = {"MGET", "DEL", "UNLINK", "EXISTS", "TOUCH", "WATCH"}
WITHOUT_KEYS = {"PING", "ECHO", "TIME", "NOSUCH", "CLIENT", "CONFIG", "SCRIPT", "AUTH", "UNWATCH"}
INCREMENTS = {"INCR", "DECR", "INCRBY", "DECRBY"}
CREATING = {"SET", "SETNX", "SETEX", "PSETEX", "GETSET", "APPEND", "SETRANGE", "MSET", "MSETNX"}
CREATING |= {*INCREMENTS, "INCRBYFLOAT"}
CREATING |= {"HSET", "HMSET", "HSETNX", "HINCRBY", "HINCRBYFLOAT"}


class Place(Enum):
    """Where a command runs."""

    PLAIN = auto()
    PIPELINE = auto()
    SCRIPT = auto()
    AFTER_WATCH = auto()


@dataclass
class Trial:
    """A command that has been tried on a scratch copy of Redis' data."""

    words: Command
    database: int
    place: Place
    reply: Reply
    # Before the command: the first key's type and TTL, and the value that the command would add to.
    ttl: int = -2
    kind: bytes = b"none"
    number: bytes = b""

    @cached_property
    def name(self) -> str:
        return name_of(self.words)

    def is_valid(self, key: bytes) -> bool:
        prefix = f"redis-db/{self.database}/" if self.database else ""
        return 1 <= len(prefix) + len(key) <= KEY_BYTES_MAX


def keys_of(words: Command) -> Command:
    name = name_of(words)
    if name in MULTI_KEY:
        return words[1:]
    if name in {"MSET", "MSETNX"}:
        return words[1::2]
    if name in {"RENAME", "RENAMENX", "COPY"}:
        return words[1:3]
    if name.startswith("EVAL"):
        return words[3 : 3 + int(words[2])] if words[2:] and words[2].isdigit() else ()
    return () if name in WITHOUT_KEYS else words[1:2]


def creates_invalid_key(trial: Trial) -> bool:
    keys = keys_of(trial.words)
    if trial.name in {"RENAME", "RENAMENX", "COPY"}:
        return all(map(trial.is_valid, keys[:1])) and not all(map(trial.is_valid, keys))
    return trial.name in CREATING and not all(map(trial.is_valid, keys))


def increments_loose_integer(trial: Trial) -> bool:
    return trial.name in INCREMENTS and re.fullmatch(rb"\+\d+|-?0\d+|-0", trial.number) is not None


def rounds_differently(trial: Trial) -> bool:
    if trial.name not in {"INCRBYFLOAT", "HINCRBYFLOAT"}:
        return False
    numbers = [trial.words[-1], trial.number or b"0"]
    if any(b"0x" in number for number in numbers):
        return True
    if trial.reply.kind != "$":
        return False
    exact = Context(prec=10_000).add(*(Decimal(number.decode()) for number in numbers))
    return (
        exact != Decimal(trial.reply.text.decode())
        or exact != Context(prec=28).plus(exact)
        or abs(exact) >= 10**28
    )


def has_huge_exponent(trial: Trial) -> bool:
    numbers = [trial.words[-1], trial.number] if trial.name.endswith("INCRBYFLOAT") else []
    return any(re.fullmatch(rb"-?[\d.]+e-?\d{3,}|-?\d{309,}", number) for number in numbers)


def checks_key_first(trial: Trial) -> bool:
    """Whether Redis has looked at the key without noticing an invalid argument."""
    arguments = b" ".join(trial.words[2:]).upper()
    match trial.name:
        case "GETEX" if trial.kind != b"string" and len(trial.words) > 3:
            time = trial.words[-1]
            return not (time.isdigit() and 0 < int(time) < 2**53)
        case "HSCAN" if trial.kind != b"hash":
            return not re.fullmatch(rb"0( MATCH \S*| COUNT [1-9]\d{0,17})*", arguments)
        case "INCRBYFLOAT" if trial.kind == b"hash":
            return not re.fullmatch(rb"[-+]?[\d.]+(E-?\d+)?", arguments)
    return False


def copies_to_another_database(trial: Trial) -> bool:
    options = [word.upper() for word in trial.words[3:]]
    targets = [options[at + 1] for at, word in enumerate(options[:-1]) if word == b"DB"]
    return trial.name == "COPY" and str(1 - trial.database).encode() in targets


def returns_binary_error(trial: Trial) -> bool:
    script = trial.words[1] if trial.name == "EVAL" and trial.words[1:] else b""
    return re.search(rb"(ok|err) = '\\0", script) is not None


def exceeds_limit_in_script(trial: Trial) -> bool:
    return trial.place is Place.SCRIPT and b"exceeds maximum allowed size" in trial.reply.text


def persists_watched_key(trial: Trial) -> bool:
    is_persist = trial.name == "GETEX" and trial.words[-1].upper() == b"PERSIST"
    return trial.place is Place.AFTER_WATCH and is_persist and trial.ttl == -1


def creates_expired_watched_key(trial: Trial) -> bool:
    is_expired = trial.name == "SET" and b"1" in trial.words[3:]
    return trial.place is Place.AFTER_WATCH and is_expired and trial.kind == b"none"


def increments_hash_in_pipeline(trial: Trial) -> bool:
    return trial.place is Place.PIPELINE and trial.name in INCREMENTS and trial.kind == b"hash"


@dataclass(frozen=True)
class Difference:
    docs: str
    example: list[Command]
    applies: Callable[[Trial], bool]


def example(*lines: str) -> list[Command]:
    return [command(*line.split(" ")) for line in lines]


DIFFERENCES = [
    Difference(
        "A command that can create such a key returns an error",
        [command("SET", "", "a")],
        creates_invalid_key,
    ),
    Difference(
        "`INCR` accepts `+7`, `007` and `-0`",
        example("SET a 007", "INCR a"),
        increments_loose_integer,
    ),
    Difference(
        "calculate with 28 decimal digits, and reject hexadecimal numbers",
        example("INCRBYFLOAT a 0x10"),
        rounds_differently,
    ),
    Difference(
        "Numbers beyond that range are 64-bit floats",
        example("INCRBYFLOAT a 1e400"),
        has_huge_exponent,
    ),
    Difference(
        "`GETEX`, `HSCAN` and `INCRBYFLOAT` report an invalid argument even if the key is missing",
        example("GETEX a EX 0"),
        checks_key_first,
    ),
    Difference(
        "`COPY` cannot copy to another database",
        example("COPY a b DB 1"),
        copies_to_another_database,
    ),
    Difference(
        "Error and status replies are UTF-8",
        [command("EVAL", r"return {err = '\0\255'}", 0)],
        returns_binary_error,
    ),
    Difference(
        "If it exceeds a limit, including the value size limit, or fails on an unsupported command or "
        "function, nothing changes",
        example("EVAL return{redis.pcall('SETRANGE','a',2^30,'x')} 0"),
        exceeds_limit_in_script,
    ),
    Difference(
        "`GETEX` with `PERSIST` does so even if the key has no expiry",
        example("SET a 1", "WATCH a", "GETEX a PERSIST", "MULTI", "EXEC"),
        persists_watched_key,
    ),
    Difference(
        "`WATCH` does not notice a key that did not exist, and was then created and deleted again",
        example("WATCH a", "SET a 1 EXAT 1", "MULTI", "EXEC"),
        creates_expired_watched_key,
    ),
    Difference(
        "On a hash, it returns `not an integer` instead of `WRONGTYPE` if the key is replaced",
        example("HSET a f 1", "INCR a", "SET a 1"),
        increments_hash_in_pipeline,
    ),
]
