"""With the examples, no call fails or is applied twice, and a watch reports each write once.

Each worker of a `load` driver increments KEY/count, and copies the result to KEY/copy by compare-and-swap.
A driver exits if a call fails. It prints `round KEY COUNT SWAPPED`, `event JSON` and `stopped KEY`.
"""

import json
from collections import Counter
from contextlib import ExitStack, contextmanager

import pytest

from languages import LANGUAGES
from proxy import Proxy
from routes import over

POOL_SIZE = 64


def printed(driver, kind):
    return [line.partition(" ")[2] for line in driver.lines() if line.startswith(kind)]


def wait_for_more(driver, kind, count):
    enough = len(printed(driver, kind)) + count
    driver.wait_until(lambda: len(printed(driver, kind)) >= enough)


def wait_for_progress(drivers):
    for driver in drivers:
        wait_for_more(driver, "round", 8)
        wait_for_more(driver, "event", 1)


def check_history(driver, workers, route):
    driver.wait_until(lambda: len(printed(driver, "stopped")) == workers)

    writes = Counter()
    for line in printed(driver, "round"):
        key, count, swapped = line.split()
        writes.update([f"{key}/count", f"{key}/copy"])
        assert int(count) == writes[f"{key}/count"], line
        assert swapped == "true", line

    assert {key: int(route.get(key)) for key in writes} == writes

    driver.wait_until(lambda: len(printed(driver, "event")) >= writes.total())
    events = [json.loads(line) for line in printed(driver, "event")]
    assert Counter(event["key"] for event in events) == writes
    assert len({(event["key"], event["version"]) for event in events}) == len(events)


@pytest.fixture
def checked_load(route, shell, programs, key):
    """Runs drivers during a `with` block, and then checks their histories."""

    @contextmanager
    def run(languages=LANGUAGES, workers=4):
        with ExitStack() as running:
            drivers = []
            for language in languages:
                command = [*programs.command(language, "load"), f"{key}/{language}/", str(workers)]
                drivers.append(running.enter_context(shell.start(*command)))

            wait_for_progress(drivers)
            yield drivers

            for driver in drivers:
                driver.proceed()
            for language, driver in zip(languages, drivers, strict=True):
                check_history(driver, workers, route)
                print(f"{language}: {3 * len(printed(driver, 'round'))} calls")

    return run


def restart_nodes(cluster, restarts, drivers):
    """The examples move to the next node, so this order stops the node that they use."""
    for restart in range(restarts):
        node = f"n{restart % 3 + 1}"
        cluster.stop(node)
        wait_for_progress(drivers)

        cluster.start(node)
        wait_for_progress(drivers)


@over(["tls-direct"])
@pytest.mark.own_cluster
def test_the_examples_survive_twelve_restarts(route, checked_load):
    with checked_load() as drivers:
        restart_nodes(route.cluster, 12, drivers)


@over(["plain-nginx", "tls-haproxy-http"])
@pytest.mark.own_cluster
def test_the_examples_survive_a_rolling_restart_behind_a_proxy(route, checked_load):
    with checked_load() as drivers:
        restart_nodes(route.cluster, 3, drivers)


@over(["plain-direct"], quick=["plain-direct"])
def test_the_examples_continue_after_their_connections_break(route, shell, checked_load):
    with Proxy(route.endpoints[0]) as first:
        shell.variables["KV_ENDPOINTS"] = f"{first.endpoint},{route.endpoints[1]}"

        with checked_load() as drivers:
            first.drops_responses = True
            wait_for_progress(drivers)


@over(["plain-direct"])
def test_the_examples_leave_a_node_that_hangs(route, shell, checked_load):
    with Proxy(route.endpoints[0]) as first:
        shell.variables["KV_ENDPOINTS"] = f"{first.endpoint},{route.endpoints[1]}"

        with checked_load(workers=1) as drivers:
            first.is_hung = True
            for driver in drivers:
                wait_for_more(driver, "round", 8)


@over(["plain-direct"])
@pytest.mark.parametrize("language", LANGUAGES)
def test_many_workers_share_the_pool(language, route, shell, checked_load):
    workers = 4 * POOL_SIZE
    with Proxy(route.endpoints[0]) as counting:
        shell.variables["KV_ENDPOINTS"] = counting.endpoint

        with checked_load([language], workers) as [driver]:
            wait_for_more(driver, "round", workers)

    # The margin is for the watch, and for connections that replace others after a timeout.
    assert 1 < counting.accepted <= 2 * POOL_SIZE
