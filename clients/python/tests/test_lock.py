"""Who holds a lock, and until when."""

from __future__ import annotations

import asyncio
import contextlib
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import pytest
from cluster import Cluster
from network import ABSENT, REFUSED, SILENT, TAKEN, Network, stored, value

from ringkv import AsyncClient, Client, LockTakenError
from ringkv._core.contention import QUEUED_MAX, Contention
from ringkv._core.leases import Lease


def lease(network: Network) -> Lease:
    return Lease(network.nodes(), "lock", b"me", ttl=10.0, timeout=5.0)


def test_a_lock_is_held_until_its_time_is_over_unless_it_is_renewed() -> None:
    network = Network([stored(7)])
    mine = lease(network)
    network.run(mine.acquire(None))
    assert (mine.version, mine.is_held) == (7, True)
    network.time = 9.0
    network.run(mine.renew())
    network.time = 18.0
    assert mine.is_held
    network.time = 19.0
    assert not mine.is_held


def test_a_lock_that_cannot_be_renewed_ends_here_before_it_ends_there() -> None:
    network = Network([stored(7), REFUSED])
    mine = lease(network)
    network.run(mine.acquire(None))
    network.run(mine.renew())
    assert mine.is_held
    network.run(mine.renew())
    network.run(mine.renew())
    assert not mine.is_held


def test_a_lock_whose_key_is_gone_is_lost_at_once() -> None:
    for answer in (TAKEN, ABSENT):
        network = Network([stored(7), answer])
        mine = lease(network)
        network.run(mine.acquire(None))
        network.run(mine.renew())
        assert not mine.is_held


def test_who_waits_gets_the_lock_when_it_is_free_or_hears_who_has_it() -> None:
    network = Network([TAKEN, value(b"other", 6), TAKEN, ABSENT, stored(9)])
    mine = lease(network)
    network.run(mine.acquire(None))
    assert mine.version == 9
    network = Network([TAKEN, value(b"other", 6)] * 100)
    with pytest.raises(LockTakenError, match="held by other"):
        network.run(lease(network).acquire(2.0))
    assert 2.0 <= network.time < 2.6


def test_a_lock_that_was_taken_without_an_answer_is_recognised() -> None:
    network = Network([SILENT, SILENT, SILENT, value(b"me", 8), stored(8)])
    mine = lease(network)
    network.run(mine.acquire(0.0))
    assert (mine.version, mine.is_held) == (8, True)


def test_a_task_that_is_cancelled_while_it_takes_a_lock_leaves_it_free(cluster: Cluster) -> None:
    async def hold(client: AsyncClient, key: str, seconds: float) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds), client.lock(key):
                await asyncio.Event().wait()

    async def story() -> None:
        async with AsyncClient(cluster.endpoints, timeout=20) as client:
            for number in range(40):
                await hold(client, f"cancelled/{number}", number / 10_000)
            async with client.lock("cancelled/taken"):
                await hold(client, "cancelled/taken", 0.1)
            assert [key async for key in client.keys("cancelled/")] == []

    asyncio.run(story())


def requests(cluster: Cluster, operation: str) -> float:
    """Counts the requests of one kind on all nodes."""
    count = 0.0
    for endpoint in cluster.endpoints:
        with urllib.request.urlopen(f"{endpoint}/metrics", timeout=10) as response:
            lines = response.read().decode().splitlines()
        lines = [line for line in lines if line.startswith("ringkv_http_requests_total")]
        count += sum(float(line.split()[-1]) for line in lines if f'"{operation}"' in line)
    return count


def test_waiters_on_all_nodes_take_turns_without_polling_with_writes(cluster: Cluster) -> None:
    waiters = 12
    rounds = 5
    order = []

    def work(number: int) -> None:
        with Client([cluster.endpoints[number % 3]], timeout=20) as client:
            for _ in range(rounds):
                with client.lock("turns"):
                    order.append(number)
                    time.sleep(0.005)

    puts = requests(cluster, "put")
    polls = requests(cluster, "watch")
    with ThreadPoolExecutor(waiters) as pool, Client(cluster.endpoints, timeout=20) as client:
        with client.lock("turns"):
            results = pool.map(work, range(waiters))
            deadline = time.monotonic() + 30
            while requests(cluster, "watch") < polls + 2 * waiters:
                assert time.monotonic() < deadline, "the waiters do not queue"
                time.sleep(0.1)
        list(results)

    assert len(set(order[: 3 * waiters])) == waiters, order
    assert waiters * rounds < requests(cluster, "put") - puts < 2 * waiters * rounds


def test_a_waiter_notices_that_a_lock_has_expired(client: Client) -> None:
    client.put("abandoned", "a dead holder", ttl=0.7)
    began = time.monotonic()

    with client.lock("abandoned", wait=30):
        assert time.monotonic() - began < 30


def test_while_its_queue_fails_a_waiter_polls_with_reads() -> None:
    held = value(b"other", 6)
    network = Network([TAKEN, held, REFUSED, held, REFUSED, ABSENT, stored(9)])

    network.run(lease(network).acquire(None))

    assert [send.request.method for send in network.sent] == ["PUT", *["GET"] * 5, "PUT"]


def test_a_free_slot_goes_to_the_earliest_waiter() -> None:
    locks = Contention()
    with contextlib.ExitStack() as others:
        with locks.waiting(b"holder"):
            for number in range(1, QUEUED_MAX + 1):
                others.enter_context(locks.waiting(b"%d" % number))
            assert not locks.may_queue(b"%d" % QUEUED_MAX)

        with locks.waiting(b"holder"):
            assert locks.may_queue(b"%d" % QUEUED_MAX)
            assert not locks.may_queue(b"holder")
