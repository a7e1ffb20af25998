"""Compares replies. Only clocks, random choices, identifiers and unspecified orders may differ."""

import re

from differential.commands import FUTURE
from differential.wire import Command, Reply, name_of

# Longer than any test, and much shorter than the distance between two relative expiries.
CLOCK_TOLERANCE_SECONDS = 3600


def agree(words: Command, redis: Reply, ringkv: Reply) -> bool:
    name = name_of(words)
    if redis == ringkv:
        return True
    if redis.kind != ringkv.kind or redis.kind == "-":
        return False
    if name in {"TTL", "PTTL", "EXPIRETIME", "PEXPIRETIME"}:
        unit = 1000 if name.startswith("P") else 1
        expected, actual = int(redis.text), int(ringkv.text)
        is_exact = expected < 0 or (name.endswith("TIME") and expected >= FUTURE * unit)
        return not is_exact and abs(expected - actual) < CLOCK_TOLERANCE_SECONDS * unit
    return normalized(words, redis) == normalized(words, ringkv)


def normalized(words: Command, reply: Reply) -> object:
    match name_of(words):
        case "TIME" | "HRANDFIELD":
            return shape(reply)
        case "CLIENT" if words[1].upper() == b"ID":
            return shape(reply)
        case "KEYS":
            return sorted(reply.items)
        case "SCAN":
            return reply.items[0], sorted(reply.items[1].items)
        case "INFO":
            return re.sub(rb"avg_ttl=-?\d+", b"", reply.text)
        case "HELLO":
            pairs = zip(reply.items[::2], reply.items[1::2], strict=True)
            return [
                (name, shape(it) if name.text in {b"id", b"version"} else it) for name, it in pairs
            ]
    return reply


def shape(reply: Reply) -> Reply:
    return Reply(reply.kind, items=tuple(map(shape, reply.items)))
