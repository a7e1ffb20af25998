"""Makes the calls of the linearizability test with `ringkv.Client` and redis-py, with their defaults.

Each connection to the Unix socket in the argument is one client. It sends JSON lines: first the library and its
addresses, then one call at a time. `integration-tests/src/user_clients/library.rs` is the other end.
"""

from __future__ import annotations

import json
import logging
import socketserver
import sys
from collections.abc import Callable
from functools import partial
from typing import Any

import redis
import ringkv

Call = dict[str, Any]


def call_ringkv(client: ringkv.Client, call: Call) -> object:
    """Returns the outcome of a call."""
    key = call["key"]
    try:
        match call["call"]:
            case "Get":
                found = client.get(key)
                if found is None:
                    return "Absent"
                return {"Found": {"value": int(found.data), "version": found.version}}
            case "Increment":
                return {"Holds": client.incr(key)}
            case "Delete":
                client.delete(key)
                return "Deleted"
            case {"Put": value}:
                return {"Written": client.put(key, str(value))}
            case {"Create": value}:
                return {"Written": client.put(key, str(value), if_absent=True)}
            case {"Swap": {"version": version, "value": value}}:
                return {"Written": client.put(key, str(value), if_version=version)}
    except ringkv.ConditionFailedError as error:
        return {"Refused": error.version}
    except ringkv.OutcomeUnknownError:
        return "Unknown"
    except ringkv.RingkvError:
        return "NotApplied"
    raise ValueError(f"unsupported call: {call}")


def call_redis(client: redis.Redis, call: Call) -> object:
    """Returns the outcome of a call. An error describes only the last of redis-py's attempts."""
    key = call["key"]
    try:
        match call["call"]:
            case "Get":
                found = client.get(key)
                return "Absent" if found is None else {"Holds": int(found)}
            case "Increment":
                return {"Holds": client.incr(key)}
            case {"Put": value}:
                client.set(key, value)
                return "Stored"
    except redis.RedisError:
        return "Unknown"
    raise ValueError(f"unsupported call: {call}")


def connect(library: str, addresses: list[str]) -> Callable[[Call], object]:
    """Creates a client."""
    if library == "Python":
        return partial(call_ringkv, ringkv.Client([f"http://{it}" for it in addresses]))
    host, _, port = addresses[0].rpartition(":")
    return partial(call_redis, redis.Redis(host, int(port)))


class Handler(socketserver.StreamRequestHandler):
    """Serves one client."""

    def handle(self) -> None:
        """Responds to each call with its outcome."""
        make_call = connect(**json.loads(self.rfile.readline()))
        for line in self.rfile:
            self.wfile.write(json.dumps(make_call(json.loads(line))).encode() + b"\n")


class Server(socketserver.ThreadingUnixStreamServer):
    """Accepts all clients at once."""

    request_queue_size = 128


if __name__ == "__main__":
    logging.disable()
    Server(sys.argv[1], Handler).serve_forever()
