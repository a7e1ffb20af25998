"""The local cache recipe keeps its bound on staleness."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from cluster import Cluster
from examples import recipe
from proxy import Proxy

from ringkv import Client, Put, UnavailableError, Value
from ringkv import client as blocking

MAX_AGE = 3
# The number of events that a partition keeps.
HISTORY = 65_536


class Spy:
    """A client for the cache. It counts reads, and can act between a read and its return."""

    def __init__(self, reader: Client, watcher: Client | None = None) -> None:
        self.reader = reader
        self.watch: Callable[..., blocking.Watch] = (watcher or reader).watch
        self.reads = 0
        self.after_read: list[Callable[[], None]] = []

    def get(self, key: bytes) -> Value | None:
        """Reads a key, then runs a pending action."""
        self.reads += 1
        value = self.reader.get(key)
        if self.after_read:
            self.after_read.pop()()
        return value


@contextlib.contextmanager
def cache_of(cluster: Cluster, spy: Spy, prefix: str, **options: float) -> Iterator[Any]:
    names: dict[str, Any] = {}
    exec(recipe("local-cache", cluster), names)
    names["client"].close()
    with contextlib.closing(names["LocalCache"](spy, prefix, **options)) as cache:
        wait_until(lambda: cache.events.age < MAX_AGE, "the watch is fresh")
        yield cache


def wait_until(condition: Callable[[], object], what: str) -> None:
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting until {what}"
        time.sleep(0.01)


def catch_up(cache: Any) -> None:
    """Waits until the cache has handled the events of all earlier writes."""
    since = time.monotonic()
    wait_until(lambda: time.monotonic() - since > cache.events.age, "the watch has caught up")


def test_hits_need_no_request_and_every_change_invalidates(
    client: Client, cluster: Cluster
) -> None:
    spy = Spy(client)
    with cache_of(cluster, spy, "hits/", max_age=600, max_keys=2) as cache:
        assert [cache.get("a"), cache.get("a"), spy.reads] == [None, None, 1]
        client.put("hits/a", "1")
        wait_until(lambda: cache.get("a"), "the put arrives")
        client.touch("hits/a", 600)
        wait_until(lambda: cache.get("a").expires_at, "the touch arrives")
        client.delete("hits/a")
        wait_until(lambda: cache.get("a") is None, "the delete arrives")
        catch_up(cache)
        cache.get("a")
        spy.reads = 0
        for name in "bacab":
            cache.get(name)
        assert spy.reads == 3


def test_a_read_that_an_invalidation_overtakes_is_not_cached(
    client: Client, cluster: Cluster
) -> None:
    client.put("race/a", "old")
    spy = Spy(client)
    with cache_of(cluster, spy, "race/", max_age=600) as cache:

        def overtake() -> None:
            client.put("race/a", "new")
            catch_up(cache)
            # A second reader must not make the first reader's result count.
            assert cache.get("a").text == "new"

        spy.after_read.append(overtake)
        assert [cache.get("a").text for _ in range(2)] == ["old", "new"]


def test_a_node_that_is_cut_off_cannot_keep_the_cache_alive(
    client: Client, cluster: Cluster
) -> None:
    client.put("isolated/a", "1")
    with (
        Client(cluster.endpoints[0], timeout=20) as watcher,
        Client(cluster.endpoints[0], timeout=1) as impatient,
        cache_of(cluster, spy := Spy(client, watcher), "isolated/", max_age=MAX_AGE) as cache,
    ):
        catch_up(cache)
        assert cache.get("a").text == "1"
        spy.reader = impatient
        with cluster.paused("n2", "n3"):
            # A leader's lease may confirm the stream for a moment longer.
            wait_until(lambda: cache.events.age > MAX_AGE, "the watch is stale")
            with pytest.raises(UnavailableError):
                cache.get("a")
        spy.reader = client
        client.put("isolated/a", "2")
        catch_up(cache)
        assert cache.get("a").text == "2"


def test_a_disconnected_cache_keeps_its_bound_and_survives_lost_history(
    client: Client, cluster: Cluster
) -> None:
    client.batch([Put("{gap}/in/read", "old"), Put("{gap}/in/unread", "old")])
    with (
        Proxy(cluster.endpoints[0]) as proxy,
        Client(proxy.endpoint, timeout=20) as watcher,
        cache_of(cluster, Spy(client, watcher), "{gap}/in/", max_age=MAX_AGE) as cache,
    ):
        catch_up(cache)
        assert [cache.get(name).text for name in ("read", "unread")] == ["old", "old"]
        # A node keeps the events that it has read for a reconnect, so no reconnect may reach it.
        proxy.refuses = proxy.drops_responses = True
        client.put("{gap}/in/read", "new")
        acknowledged_at = time.monotonic()
        client.delete("{gap}/in/unread")

        def is_new() -> bool:
            is_due = time.monotonic() - acknowledged_at > MAX_AGE
            text: str = cache.get("read").text
            assert text == "new" or not is_due
            return text == "new"

        wait_until(is_new, "the cache is bypassed")
        for _ in range(HISTORY // 1000 + 2):
            client.batch([Put("{gap}/out", "")] * 1000, atomic=True)
        proxy.refuses = proxy.drops_responses = False
        catch_up(cache)
        assert b"token-too-old" in proxy.received
        assert cache.get("unread") is None


def test_an_expired_entry_is_not_served_while_its_event_is_late(
    client: Client, cluster: Cluster
) -> None:
    with (
        Proxy(cluster.endpoints[0]) as proxy,
        Client(proxy.endpoint, timeout=20) as watcher,
        cache_of(cluster, Spy(client, watcher), "late/", max_age=600) as cache,
    ):
        proxy.drops_responses = True
        client.put("late/a", "1", ttl=1)
        wait_until(lambda: cache.get("a") is None, "the entry expires")
