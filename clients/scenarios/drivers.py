"""The clients under test, each in a process of its own."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, TypeVar
from uuid import uuid4

T = TypeVar("T")

PYTHON_DRIVER = [sys.executable, str(Path(__file__).with_name("python_driver.py"))]
DRIVERS = {
    "rust": [os.environ.get("RINGKV_RUST_DRIVER", "scenario_driver")],
    "python": PYTHON_DRIVER,
    "asyncio": [*PYTHON_DRIVER, "async"],
}


class Driver:
    """A running driver."""

    def __init__(self, name: str, setup: dict[str, object]) -> None:
        self.name = name
        self._prefix = uuid4().hex[:8]
        self._counts: list[Any] = []
        self._process = subprocess.Popen(
            DRIVERS[name], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )
        print(json.dumps(setup), file=self._process.stdin, flush=True)

    def run(self, op: str, count: int, *, keys: int = 64, **options: object) -> list[Any]:
        """Makes `count` calls on this many keys, by default all at once. Returns their results."""
        kind = "count" if op == "incr" else "value"
        names = [f"{self._prefix}/{kind}/{number % keys}" for number in range(count)]
        load = {
            "op": op,
            "keys": names,
            "concurrency": count,
            "size": 10,
            "timeout": 20,
            "cancel_after": None,
        }
        print(json.dumps(load | options), file=self._process.stdin, flush=True)
        assert self._process.stdout is not None
        results: list[Any] = json.loads(self._process.stdout.readline())
        return results

    def succeed(self, op: str, count: int, **options: Any) -> list[Any]:
        """Like `run`, but no call may fail."""
        results = self.run(op, count, **options)
        failed = failures(results)
        assert not failed, f"{self.name}: {len(failed)} of {count} calls failed: {failed[0]}"
        return results

    def increment(self, count: int, **options: Any) -> None:
        """Increments the driver's counter, and checks that every increment so far was applied once."""
        self._counts += self.succeed("incr", count, keys=1, **options)
        assert sorted(self._counts) == list(range(1, len(self._counts) + 1)), self.name

    def close(self) -> None:
        """Ends the process."""
        self._process.kill()
        self._process.communicate()


def failures(results: list[Any]) -> list[str]:
    """The messages of the calls that failed."""
    return [result for result in results if isinstance(result, str)]


def concurrently(work: Callable[[T], object], items: list[T]) -> None:
    """Runs a function for all items at the same time."""
    with ThreadPoolExecutor(len(items)) as pool:
        list(pool.map(work, items))
