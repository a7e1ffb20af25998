"""What every client must withstand, on every route."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest
from cluster import Cluster

from deployment import Deployment
from drivers import DRIVERS, Driver, concurrently, failures
from proxies import CONFIGURATIONS

MEGABYTE = 1_000_000
FORTY_MEGABITS = 5 * MEGABYTE
each_driver = pytest.mark.parametrize("name", DRIVERS)


@pytest.fixture(scope="session", params=["plaintext", "tls"])
def cluster(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Cluster]:
    arguments = ["--secure"] if request.param == "tls" else []
    with closing(Cluster(tmp_path_factory.mktemp("cluster"), *arguments)) as cluster:
        yield cluster


@pytest.fixture(params=["direct", *CONFIGURATIONS])
def deployment(
    request: pytest.FixtureRequest, cluster: Cluster, tmp_path: Path
) -> Iterator[Deployment]:
    with Deployment(cluster, request.param, tmp_path) as deployment:
        yield deployment


def repeat_until(holds: Callable[[], bool], seconds: float, what: str) -> None:
    ends_at = time.monotonic() + seconds
    while not holds():
        assert time.monotonic() < ends_at, f"{what} after {seconds} s"


@each_driver
def test_bursts_of_puts_are_sent_once(deployment: Deployment, name: str) -> None:
    driver, link = deployment.connect(name)
    for _ in range(4):
        driver.succeed("put", 60, size=15_000)
    assert link.bytes < 1.5 * 240 * 15_000
    assert driver.succeed("get", 10, concurrency=2) == [15_000] * 10
    driver.increment(60)
    assert name == "python" or link.connections < 30, "the calls must share streams"


@each_driver
def test_thousands_of_calls_need_few_connections(deployment: Deployment, name: str) -> None:
    driver, link = deployment.connect(name)
    driver.increment(2000 if name == "python" else 8000, timeout=60)
    assert link.open_max <= 512


def test_a_slow_link_causes_no_retries(deployment: Deployment) -> None:
    def transfer(name: str) -> None:
        driver, link = deployment.connect(name)
        link.bytes_per_second = FORTY_MEGABITS
        # The uploads of all clients would end together, and exceed the nodes' write budget.
        with uploading:
            driver.succeed("put", 20, size=MEGABYTE)
        assert link.bytes < 1.15 * 20 * MEGABYTE, name
        assert driver.succeed("get", 20) == [MEGABYTE] * 20
        # Together, the clients would overload a slow machine, which causes retries too.
        with uploading:
            driver.succeed("put", 2000, size=10_000)
        assert link.bytes < 1.15 * 60 * MEGABYTE, name

    uploading = threading.Lock()
    concurrently(transfer, list(DRIVERS))


def test_a_put_that_fails_as_not_applied_is_absent(deployment: Deployment) -> None:
    def overload(name: str) -> None:
        driver, link = deployment.connect(name)
        link.bytes_per_second = FORTY_MEGABITS
        puts = driver.run("put", 40, size=MEGABYTE // 2, timeout=1)
        link.bytes_per_second *= 100
        for put, size in zip(puts, driver.succeed("get", 40), strict=True):
            assert str(put).startswith("unknown") or (size is None) == isinstance(put, str), put

    concurrently(overload, list(DRIVERS))


@pytest.mark.parametrize("cancel_after", [None, 0.7], ids=["waiting", "cancelling"])
def test_calls_leave_a_hung_node(deployment: Deployment, cancel_after: float | None) -> None:
    def work(driver: Driver) -> None:
        def succeeds() -> bool:
            results = driver.run("put", 48, timeout=2, cancel_after=cancel_after)
            return not failures(results)

        repeat_until(lambda: all(succeeds() for _ in range(3)), 20, f"{driver.name} fails")
        driver.increment(12, timeout=40)

    drivers = deployment.connect_all(clients=12)
    concurrently(lambda it: it.succeed("put", 96), drivers)
    with deployment.cluster.paused("n1"):
        concurrently(work, drivers)


def test_load_spreads_again_after_a_rolling_restart(deployment: Deployment) -> None:
    def restart_all() -> None:
        for node in ("n1", "n2", "n3"):
            deployment.cluster.stop(node)
            deployment.cluster.start(node)

    def is_spread(driver: Driver) -> bool:
        before = deployment.gets_by_node()
        driver.succeed("get", 180, keys=180)
        counts = [now - then for now, then in zip(deployment.gets_by_node(), before, strict=True)]
        print(driver.name, counts)
        # Sixty random choices give each node 20 clients, with a standard deviation of 3.7.
        return min(counts) >= sum(counts) / 10

    drivers = deployment.connect_all(clients=60)
    with ThreadPoolExecutor(1) as pool:
        concurrently(lambda it: it.increment(120), drivers)
        restarting = pool.submit(restart_all)
        while not restarting.done():
            concurrently(lambda it: it.increment(120), drivers)
        restarting.result()
    repeat_until(lambda: min(map(is_spread, drivers)), 30, "the load is uneven")


@pytest.mark.parametrize("deployment", ["haproxy-http", "haproxy-tcp"], indirect=True)
def test_a_soft_stop_ends_while_clients_keep_working(deployment: Deployment) -> None:
    def has_stopped() -> bool:
        concurrently(lambda it: it.increment(8), drivers)
        time.sleep(0.2)
        return old.poll() is not None

    drivers = deployment.connect_all(clients=1)
    concurrently(lambda it: it.increment(8), drivers)
    old = deployment.proxy.reload()
    repeat_until(has_stopped, 35, "the old proxy still runs")


@each_driver
@pytest.mark.parametrize("cluster", ["tls"], indirect=True)
def test_a_certificate_for_another_address_fails_before_the_timeout(
    deployment: Deployment, name: str
) -> None:
    driver, link = deployment.connect(name, host="127.0.0.2")
    [failure] = failures(driver.run("put", 1, timeout=60))
    assert failure.startswith("not applied")
    assert "certificate" in failure
    assert "address" in failure
    assert link.connections < 30


@pytest.mark.parametrize("cluster", ["tls"], indirect=True)
@pytest.mark.parametrize("deployment", ["haproxy-tcp"], indirect=True)
def test_a_handshake_may_outlast_the_connect_timeout(deployment: Deployment) -> None:
    driver, link = deployment.connect("rust")
    link.bytes_per_second = 800
    driver.succeed("put", 1, timeout=30)
