"""Starts Redis and ringkv on loopback."""

import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from cluster import Cluster, reserve_ports
from support import HOST, Server, wait_until


@contextmanager
def run_redis(directory: Path, *arguments: str, binary: str = "redis-server") -> Iterator[Server]:
    reservation, port = reserve_ports()
    log = directory / "redis.log"
    command = [binary, "--bind", HOST, "--port", str(port), "--save", ""]
    command += ["--cluster-port", str(port + 1), *arguments]

    def is_listening() -> bool:
        assert process.poll() is None, f"redis-server exited: {log.read_text()}"
        with socket.socket() as probe:
            return probe.connect_ex((HOST, port)) == 0

    with (
        reservation,
        log.open("w") as output,
        subprocess.Popen(command, cwd=directory, stdout=output, stderr=output) as process,
    ):
        try:
            wait_until(is_listening)
            yield Server((port,))
        finally:
            process.kill()


@contextmanager
def run_ringkv(directory: Path) -> Iterator[Server]:
    cluster = Cluster(directory, "--redis")
    try:
        yield Server(tuple(int(endpoint.rpartition(":")[2]) + 2 for endpoint in cluster.endpoints))
    finally:
        cluster.close()
