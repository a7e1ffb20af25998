"""Helpers that several test modules use."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

HOST = "127.0.0.1"


@dataclass(frozen=True)
class Server:
    """The Redis ports of a server's nodes."""

    ports: tuple[int, ...]

    def port(self, node=0):
        """The port of a node. Indexes wrap around, so that worker N can use node N."""
        return self.ports[node % len(self.ports)]

    def url(self, database=0, node=0):
        return f"redis://{HOST}:{self.port(node)}/{database}"


def in_threads(count, work):
    """Runs `work(index)` in `count` threads that start together, and returns their results."""
    start = threading.Barrier(count)

    def run(index):
        start.wait(timeout=10)
        return work(index)

    with ThreadPoolExecutor(count) as pool:
        return list(pool.map(run, range(count)))


def flatten(lists):
    return [item for items in lists for item in items]


def wait_until(condition, seconds=10):
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, f"the condition is still false after {seconds} s"
        time.sleep(0.02)
