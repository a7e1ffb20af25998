"""A cluster of real processes on loopback, started by `kvctl dev up`."""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import signal
import socket
import subprocess
import tempfile
import time
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

# Below the ports that the system gives to outgoing connections.
PORTS = range(22_000, 23_000, 30)


class Cluster:
    """Three nodes, n1 to n3, whose client ports are ten apart."""

    def __init__(self, folder: Path, *arguments: str) -> None:
        self._kvctl = str(programs() / "kvctl")
        self.folder = folder
        self._ports, port = reserve_ports()
        up = [self._kvctl, "-o", "json", "dev", "up", "--dir", str(folder), "--port", str(port)]
        self._log = (folder / "up.log").open("w+")
        self._process = subprocess.Popen(
            [*up, "--partitions", "16", *arguments],
            stdout=subprocess.PIPE,
            stderr=self._log,
            text=True,
        )
        assert self._process.stdout is not None
        description = ""
        while not is_json(description):
            line = self._process.stdout.readline()
            if not line:
                raise RuntimeError(f"no cluster: {(folder / 'up.log').read_text()}")
            description += line
        addresses = [node["client_address"] for node in json.loads(description)["nodes"]]
        scheme = "https" if "--secure" in arguments else "http"
        self.endpoints = [f"{scheme}://{address}" for address in addresses]

    def leader_of(self, key: str) -> str:
        """The node that leads the partition of a key."""
        ends_at = time.monotonic() + 30
        while time.monotonic() < ends_at:
            for endpoint in self.endpoints:
                with contextlib.suppress(OSError):
                    answer = urllib.request.urlopen(f"{endpoint}/v1/locate/{key}", timeout=1)
                    with answer:
                        located = json.load(answer)
                    if located.get("leader"):
                        return str(located["leader"]["name"])
            time.sleep(0.01)
        raise TimeoutError(f"nobody leads {key}")

    def kill(self, name: str) -> None:
        """Ends a node without a warning."""
        self._signal(name, signal.SIGKILL)

    @contextlib.contextmanager
    def paused(self, *names: str) -> Iterator[None]:
        """Suspends nodes. To their peers, that looks like a network partition."""
        with ExitStack() as resume:
            for name in names:
                self._signal(name, signal.SIGSTOP)
                resume.callback(self._signal, name, signal.SIGCONT)
            yield

    def _signal(self, name: str, number: int) -> None:
        os.kill(int((self.folder / name / "pid").read_text()), number)

    def stop(self, name: str) -> None:
        """Stops a node gracefully."""
        self.kvctl("dev", "stop", name, "--dir", str(self.folder))

    def start(self, name: str) -> None:
        """Starts a node again, and waits until the cluster counts it in."""
        self.kvctl("dev", "start", name, "--dir", str(self.folder))

    def kvctl(self, *arguments: str) -> str:
        """Runs a command, and returns what it prints."""
        command = [self._kvctl, *arguments]
        done = subprocess.run(command, stdout=subprocess.PIPE, text=True, timeout=60, check=True)
        return done.stdout

    def close(self) -> None:
        """Ends all nodes."""
        while self._process.poll() is None:
            # Told again, it does not wait for the nodes.
            self._process.send_signal(signal.SIGTERM)
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._process.communicate(timeout=0.5)
        self._log.close()
        self._ports.close()


def programs() -> Path:
    """The folder with `kvctl` and `kvnode`."""
    target = os.environ.get("CARGO_TARGET_DIR", Path.home() / ".cache" / "ringkv-target")
    folder = Path(os.environ.get("RINGKV_PROGRAMS", Path(target) / "release"))
    if not (folder / "kvctl").exists():
        raise FileNotFoundError(
            f"no kvctl in {folder}: run `make programs`, or set RINGKV_PROGRAMS"
        )
    return folder


def reserve_ports() -> tuple[ExitStack, int]:
    """Takes the ports of three nodes until they are given back; the first one is returned.

    The tests in Rust take the same locks, so that both can run at a time.
    """
    folder = Path(tempfile.gettempdir()) / "ringkv-test-ports"
    folder.mkdir(exist_ok=True)
    for first in PORTS:
        with ExitStack() as locks:
            try:
                for port in (first + offset for offset in (0, 1, 2, 10, 11, 12, 20, 21, 22)):
                    lock = locks.enter_context((folder / str(port)).open("a"))
                    fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    socket.create_server(("127.0.0.1", port)).close()
            except OSError:
                continue
            return locks.pop_all(), first
    raise RuntimeError("all ports are taken")


def is_json(text: str) -> bool:
    """Whether a document is complete."""
    try:
        json.loads(text)
    except ValueError:
        return False
    return True


def wait_for_more(results: list[int], count: int, seconds: float = 30.0) -> None:
    """Waits until so many more results are there."""
    enough, ends_at = len(results) + count, time.monotonic() + seconds
    while len(results) < enough:
        assert time.monotonic() < ends_at, f"{len(results)} of {enough} results"
        time.sleep(0.01)
