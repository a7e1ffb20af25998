"""Clients in a process that forks, gets signals, cancels calls or drops its clients."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import inspect
import pickle
import socket
import subprocess
import sys
import textwrap
from pathlib import Path
from typing import Any

import pytest
from cluster import Cluster
from proxy import Proxy

from ringkv import AsyncClient, BatchError, Client, Get, Put, UnavailableError, errors
from ringkv._core import watching
from ringkv._transport import asynchronous


def run_program(cluster: Cluster, text: str) -> None:
    """Runs a program in a process of its own, which has no other threads or signal handlers."""
    start = f"import asyncio, os, signal, ringkv\nendpoint = {cluster.endpoints[0]!r}\n"
    subprocess.run([sys.executable, "-c", start + textwrap.dedent(text)], check=True, timeout=60)


@pytest.mark.parametrize("run", ["loop.run_until_complete", "asyncio.run"])
def test_a_forked_async_client_gets_its_own_responses(cluster: Cluster, run: str) -> None:
    run_program(
        cluster,
        f"""
        client, loop = ringkv.AsyncClient(endpoint, timeout=20), asyncio.new_event_loop()
        async def work(key):
            await client.put(key, key)
            for _ in range(30):
                values = await asyncio.gather(*(client.get(key) for _ in range(5)))
                assert [value.text for value in values] == [key] * 5
        loop.run_until_complete(work("fork/before"))
        if child := os.fork():
            loop.run_until_complete(work("fork/parent"))
            assert os.waitpid(child, 0)[1] == 0
        else:
            {run}(work("fork/child"))
        """,
    )


@pytest.mark.parametrize("error", ["KeyboardInterrupt", "TimeoutError"])
def test_no_exception_of_a_signal_handler_is_lost(cluster: Cluster, error: str) -> None:
    run_program(
        cluster,
        f"""
        client, raised = ringkv.Client(endpoint, timeout=20), []
        def interrupt(*_):
            raised.append(True)
            raise {error}
        signal.signal(signal.SIGALRM, interrupt)
        for number in range(300):
            assert client.get("signal/absent") is None
            try:
                signal.setitimer(signal.ITIMER_REAL, 0.001 + number / 100_000)
                while len(raised) == number:
                    client.get("signal/absent")
            except {error}:
                continue
            raise AssertionError("the exception was lost")
        """,
    )


def test_an_alarm_is_not_mistaken_for_the_end_of_an_attempt(cluster: Cluster) -> None:
    run_program(
        cluster,
        """
        import pytest, socket
        def interrupt(*_):
            raise TimeoutError("alarm")
        hung = socket.create_server(("127.0.0.1", 0))
        client = ringkv.Client(f"127.0.0.1:{hung.getsockname()[1]}", timeout=0.3)
        signal.signal(signal.SIGALRM, interrupt)
        with pytest.raises(TimeoutError, match="alarm"):
            signal.setitimer(signal.ITIMER_REAL, 0.295)
            client.get("k")
        """,
    )


def test_the_first_call_takes_no_import_lock_that_a_fork_could_inherit(cluster: Cluster) -> None:
    run_program(
        cluster,
        """
        import sys
        before = set(sys.modules)
        ringkv.Client(endpoint, timeout=20).put("imports", "v")
        assert set(sys.modules) == before, set(sys.modules) - before
        """,
    )


def test_a_signal_handler_can_close_a_watch(cluster: Cluster) -> None:
    run_program(
        cluster,
        """
        with ringkv.Client(endpoint, timeout=20).watch("signal/none") as watch:
            signal.signal(signal.SIGALRM, lambda *_: watch.close())
            signal.setitimer(signal.ITIMER_REAL, 0.1)
            assert list(watch) == []
        """,
    )


def test_every_error_can_be_pickled(client: Client) -> None:
    with pytest.raises(BatchError) as caught:
        client.batch(
            [Put("pickle/a", "v"), Get("pickle/a"), Put("pickle/b", "v", if_version=1 << 40)]
        )
    others = [
        kind("text")
        for _, kind in inspect.getmembers(errors, inspect.isclass)
        if issubclass(kind, Exception) and kind is not BatchError
    ]
    for error in (caught.value, *others):
        copy = pickle.loads(pickle.dumps(error))
        assert (repr(copy), repr(vars(copy))) == (repr(error), repr(vars(error)))


def test_a_dropped_client_closes_its_connections(cluster: Cluster) -> None:
    async def use(client: AsyncClient) -> None:
        await asyncio.gather(*(client.get("dropped") for _ in range(5)))
        watch = await client.watch("dropped").__aenter__()
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(anext(watch), 0.01)

    async def run(proxy: Proxy) -> None:
        await use(AsyncClient(proxy.endpoint, timeout=20))
        async with asyncio.timeout(20):
            while proxy.has_connections:
                gc.collect()
                await asyncio.sleep(0.01)

    with Proxy(cluster.endpoints[0]) as proxy:
        asyncio.run(run(proxy))


def test_batches_obey_the_connection_limit_after_cancellations(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def run(proxy: Proxy) -> None:
        async with AsyncClient(proxy.endpoint, timeout=20) as client:
            await asyncio.gather(*(client.batch([Get("limit")]) for _ in range(50)))
            assert proxy.connections <= 3
            calls = [
                asyncio.wait_for(client.put("limit", bytes(500_000)), it / 1000) for it in range(30)
            ]
            await asyncio.gather(*calls, return_exceptions=True)
            await asyncio.wait_for(client.put("limit", bytes(500_000)), 20)

    monkeypatch.setattr(asynchronous, "CONNECTIONS_MAX", 3)
    with Proxy(cluster.endpoints[0]) as proxy:
        asyncio.run(run(proxy))


def test_a_polled_watch_leaves_a_hung_node(
    cluster: Cluster, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def run(proxy: Proxy) -> None:
        watcher = AsyncClient([proxy.endpoint, cluster.endpoints[1]], timeout=20)
        watcher._nodes.use(proxy.endpoint)
        async with watcher, watcher.watch("polled") as watch, asyncio.timeout(20):
            proxy.is_hung, event = True, None
            version = client.put("polled", "v")
            while not event:
                with contextlib.suppress(TimeoutError):
                    event = await asyncio.wait_for(anext(watch), 0.001)
            assert event.version == version

    monkeypatch.setattr(watching, "SILENCE_SECONDS", 1.5)
    with Proxy(cluster.endpoints[0]) as proxy:
        asyncio.run(run(proxy))


def test_a_closed_connection_is_freed_without_the_garbage_collector(cluster: Cluster) -> None:
    run_program(
        cluster,
        """
        import gc
        from ringkv._transport.connection import Connection
        async def work():
            async with ringkv.AsyncClient(endpoint, timeout=20) as client:
                await client.get("freed")
        gc.disable()
        asyncio.run(work())
        assert not [it for it in gc.get_objects() if isinstance(it, Connection)]
        """,
    )


def test_each_handshake_of_a_connection_has_its_own_timeout(cluster: Cluster) -> None:
    run_program(
        cluster,
        """
        class DistantLoop(asyncio.SelectorEventLoop):
            handshakes = 0
            def time(self):
                return super().time() + 20 * self.handshakes
            async def sock_connect(self, *arguments):
                self.handshakes += 1
                return await super().sock_connect(*arguments)
            async def create_connection(self, *arguments, **options):
                self.handshakes += 1
                return await super().create_connection(*arguments, **options)
        ringkv._core.call.ATTEMPT_SECONDS = 30
        loop = DistantLoop()
        loop.run_until_complete(ringkv.AsyncClient(endpoint, timeout=600).get("distant"))
        assert loop.handshakes == 2
        """,
    )


def test_a_reset_of_an_idle_tls_connection_is_harmless(tmp_path: Path) -> None:
    async def run(proxy: Proxy) -> None:
        endpoint = proxy.endpoint.removeprefix("http://")
        async with AsyncClient(
            endpoint, credentials=tmp_path / "credentials", timeout=20
        ) as client:
            for iterations in range(6):
                await asyncio.gather(*(client.get("reset") for _ in range(3)))
                proxy.reset()
                for _ in range(iterations):
                    await asyncio.sleep(0)
                assert await client.get("reset") is None

    with (
        contextlib.closing(Cluster(tmp_path, "--secure", "--nodes", "1")) as cluster,
        Proxy(cluster.endpoints[0]) as proxy,
    ):
        asyncio.run(run(proxy))


def test_a_name_works_although_its_first_address_drops_packets_and_dns_then_fails(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def get(client: AsyncClient) -> None:
        async with client:
            assert await client.get("name") is None

    def look_up(host: str, port: int, *_: object) -> list[Any]:
        assert (host, port) == ("localhost", 80)
        if not addresses:
            raise socket.gaierror("no such name")
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", it) for it in addresses]

    # A listener with a full backlog drops further SYNs.
    with (
        socket.create_server(("127.0.0.1", 0), backlog=0) as full,
        socket.create_connection(full.getsockname()),
    ):
        addresses = [
            full.getsockname(),
            ("127.0.0.1", int(cluster.endpoints[0].rpartition(":")[2])),
        ]
        monkeypatch.setattr(socket, "getaddrinfo", look_up)
        with Client("http://localhost") as blocking, asyncio.Runner() as runner:
            assert blocking.get("name") is None
            runner.run(get(client := AsyncClient("http://localhost")))
            addresses.clear()
            runner.run(get(client))
        with pytest.raises(UnavailableError, match="no such name"):
            Client("http://localhost", timeout=0.2).get("name")


def test_a_name_works_although_its_first_address_is_a_hung_node(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def get() -> None:
        async with AsyncClient("http://localhost", timeout=20) as client:
            assert await client.get("name") is None

    with (
        socket.create_server(("127.0.0.1", 0)) as hung,
        Client("http://localhost", timeout=20) as blocking,
    ):
        addresses = [
            hung.getsockname(),
            ("127.0.0.1", int(cluster.endpoints[0].rpartition(":")[2])),
        ]
        found = [(socket.AF_INET, socket.SOCK_STREAM, 0, "", it) for it in addresses]
        monkeypatch.setattr(socket, "getaddrinfo", lambda *_: found)
        assert blocking.get("name") is None
        asyncio.run(get())
