"""Runs `Client`, or with the argument `async` an `AsyncClient`. The README has the protocol."""

from __future__ import annotations

import asyncio
import itertools
import json
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

from ringkv import AsyncClient, Client, OutcomeUnknownError, RingkvError, Value

THREADS_MAX = 1000
Load = dict[str, Any]


def start_call(client: Client | AsyncClient, load: Load, key: str, timeout: float) -> Any:
    """Calls the load's method."""
    arguments = (key, bytes(load["size"])) if load["op"] == "put" else (key,)
    return getattr(client, load["op"])(*arguments, timeout=timeout)


def describe(result: object) -> object:
    """Converts a call's result or error to JSON."""
    if isinstance(result, OutcomeUnknownError | TimeoutError):
        return f"unknown: {result!r}"
    if isinstance(result, RingkvError):
        return f"not applied: {result}"
    return len(result.data) if isinstance(result, Value) else result


def run_blocking(clients: list[Client], load: Load) -> list[object]:
    """Runs a load in threads."""

    def call(client: Client, key: str) -> object:
        try:
            return describe(start_call(client, load, key, load["cancel_after"] or load["timeout"]))
        except RingkvError as error:
            return describe(error)

    with ThreadPoolExecutor(min(load["concurrency"], THREADS_MAX)) as pool:
        return list(pool.map(call, itertools.cycle(clients), load["keys"]))


async def run_async(clients: list[AsyncClient], load: Load) -> list[object]:
    """Runs a load in tasks."""
    slots = asyncio.Semaphore(load["concurrency"])

    async def call(client: AsyncClient, key: str) -> object:
        try:
            async with slots, asyncio.timeout(load["cancel_after"]):
                return describe(await start_call(client, load, key, load["timeout"]))
        except (RingkvError, TimeoutError) as error:
            return describe(error)

    return await asyncio.gather(*map(call, itertools.cycle(clients), load["keys"]))


def main() -> None:
    """Runs the loads on standard input."""
    setup, is_async = json.loads(sys.stdin.readline()), sys.argv[1:] == ["async"]
    kind: Any = partial(AsyncClient, multiplex=setup["multiplex"]) if is_async else Client
    clients = [
        kind(setup["endpoints"], ca=setup["ca"], token=setup["token"])
        for _ in range(setup["clients"])
    ]
    with asyncio.Runner() as runner:
        for load in map(json.loads, sys.stdin):
            results = (
                runner.run(run_async(clients, load)) if is_async else run_blocking(clients, load)
            )
            print(json.dumps(results), flush=True)


if __name__ == "__main__":
    main()
