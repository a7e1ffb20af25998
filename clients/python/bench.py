"""Compares the Python client with redis-py on the Redis port of the same cluster; see `scripts/python-bench`."""

from __future__ import annotations

import argparse
import asyncio
import itertools
import statistics
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlsplit

import redis
import redis.asyncio

import ringkv

KEYS = [f"bench-{number}" for number in range(10_000)]
VALUE = bytes(256)


class Sample(NamedTuple):
    """The result of one load."""

    per_second: float
    cpu_us: float
    p50_us: float
    p99_us: float

    @classmethod
    def of(cls, latencies: list[float], seconds: float, cpu_seconds: float) -> Sample:
        """Summarizes a load."""
        count, percentiles = len(latencies), statistics.quantiles(latencies, n=100)
        p50, p99 = percentiles[49] * 1e6, percentiles[98] * 1e6
        return cls(count / seconds, cpu_seconds / count * 1e6, p50, p99)


def blocking(call: Callable[[str], object], seconds: float) -> Sample:
    """Makes one call at a time."""
    keys, latencies = itertools.cycle(KEYS), []
    ends_at, cpu = time.perf_counter() + seconds, time.process_time()
    while (began_at := time.perf_counter()) < ends_at:
        call(next(keys))
        latencies.append(time.perf_counter() - began_at)
    return Sample.of(latencies, seconds, time.process_time() - cpu)


async def concurrent(
    call: Callable[[str], Awaitable[object]], tasks: int, seconds: float
) -> Sample:
    """Makes one call at a time in each task."""
    keys, latencies = itertools.cycle(KEYS), list[float]()

    async def work() -> None:
        while (began_at := time.perf_counter()) < ends_at:
            await call(next(keys))
            latencies.append(time.perf_counter() - began_at)

    ends_at, cpu = time.perf_counter() + seconds, time.process_time()
    await asyncio.gather(*(work() for _ in range(tasks)))
    return Sample.of(latencies, seconds, time.process_time() - cpu)


async def measure(endpoint: str, rounds: int, seconds: float) -> dict[str, list[Sample]]:
    """Runs all loads in alternating rounds."""
    port, samples = (urlsplit(endpoint).port or 0) + 2, defaultdict(list)
    client, other = ringkv.Client(endpoint), redis.Redis("127.0.0.1", port)
    shared, single = ringkv.AsyncClient(endpoint), ringkv.AsyncClient(endpoint, multiplex=False)
    other_async = redis.asyncio.Redis(host="127.0.0.1", port=port, max_connections=128)
    await asyncio.gather(*(shared.put(key, VALUE) for key in KEYS))
    blocking_calls: dict[str, Callable[[str], object]] = {
        "get, ringkv": client.get,
        "get, redis-py": other.get,
        "put, ringkv": lambda key: client.put(key, VALUE),
        "put, redis-py": lambda key: other.set(key, VALUE),
    }
    async_calls: dict[str, Callable[[str], Awaitable[object]]] = {
        "get, multiplexed": shared.get,
        "get, single requests": single.get,
        "get, redis-py": other_async.get,
        "put, multiplexed": lambda key: shared.put(key, VALUE),
        "put, single requests": lambda key: single.put(key, VALUE),
        "put, redis-py": lambda key: other_async.set(key, VALUE),
    }
    for _ in range(rounds):
        for name, call in blocking_calls.items():
            samples[f"blocking {name}"].append(blocking(call, seconds / 2))
        for (name, async_call), tasks in itertools.product(async_calls.items(), (128, 1)):
            duration = seconds if tasks > 1 else seconds / 2
            samples[f"{tasks} tasks, {name}"].append(await concurrent(async_call, tasks, duration))
    await asyncio.gather(shared.close(), single.close(), other_async.aclose())
    return samples


def main() -> None:
    """Starts a cluster, and prints the medians."""
    sys.path.append(str(Path(__file__).parent / "tests"))
    from cluster import Cluster

    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=2, help="duration of a load of 128 tasks")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory(dir="/var/tmp") as directory:
        cluster = Cluster(Path(directory), "--redis")
        try:
            samples = asyncio.run(
                measure(cluster.endpoints[0], arguments.rounds, arguments.seconds)
            )
        finally:
            cluster.close()
    print(f"{'':36}" + "".join(f"{name:>12}" for name in Sample._fields))
    for name, rounds in sorted(samples.items()):
        medians = (statistics.median(column) for column in zip(*rounds, strict=True))
        print(f"{name:36}" + "".join(f"{median:12.0f}" for median in medians))


if __name__ == "__main__":
    main()
