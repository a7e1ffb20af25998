"""Compares the rates of the clients with and without multiplexing, on every route."""

from __future__ import annotations

import itertools
import statistics
import tempfile
import time
from contextlib import closing
from pathlib import Path

from cluster import Cluster

from deployment import Deployment
from drivers import Driver
from proxies import CONFIGURATIONS

ROUNDS = 5
# The size of a value, the calls in progress, and the calls in a round.
LOADS = [(256, 2, 20), (256, 60, 600), (15_000, 60, 240), (100_000, 20, 60)]


def speedup(drivers: list[Driver], op: str, size: int, concurrency: int, count: int) -> float:
    """Returns the median of the first driver's rate divided by the second driver's."""

    def seconds(driver: Driver) -> float:
        began_at = time.perf_counter()
        driver.succeed(op, count, size=size, concurrency=concurrency)
        return time.perf_counter() - began_at

    return statistics.median(seconds(drivers[1]) / seconds(drivers[0]) for _ in range(ROUNDS))


def main() -> None:
    """Prints a row for each route and client."""
    cases = [(op, *load) for load in LOADS for op in ("put", "get")]
    print(f"{'':22}" + "".join(f"{f'{op} {calls}x{size}':>15}" for op, size, calls, _ in cases))
    with tempfile.TemporaryDirectory() as directory, closing(Cluster(Path(directory))) as cluster:
        for route, name in itertools.product(["direct", *CONFIGURATIONS], ["rust", "asyncio"]):
            with Deployment(cluster, route, Path(directory)) as deployment:
                drivers = [deployment.connect(name, multiplex=it)[0] for it in (True, False)]
                row = "".join(f"{speedup(drivers, *case):15.2f}" for case in cases)
            print(f"{route:14}{name:8}{row}", flush=True)


if __name__ == "__main__":
    main()
