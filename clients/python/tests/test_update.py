"""`update` loses no change and applies none twice."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest
from cluster import Cluster, wait_for_more
from network import SILENT, TAKEN, Network, value
from proxy import Proxy

from ringkv import (
    ABSENT,
    AsyncClient,
    Change,
    Client,
    ConditionFailedError,
    OutcomeUnknownError,
    Value,
)
from ringkv._core.conflicts import ConflictRetries
from ringkv._core.updates import Update


def add_one(old: Value | None) -> str:
    return str(int(old.data) + 1 if old else 1)


def number(stored: Value | None) -> int:
    assert stored is not None
    return int(stored.data)


def test_concurrent_increments_are_all_kept(client: Client) -> None:
    with ThreadPoolExecutor(8) as pool:
        stored = list(pool.map(lambda _: client.update("update/threads", add_one), range(80)))
    assert sorted(map(number, stored)) == list(range(1, 81))
    assert client.get("update/threads") == max(stored, key=number)


def test_async_functions_may_use_the_client_in_more_tasks_than_it_has_slots(
    cluster: Cluster,
) -> None:
    async def count() -> list[Value | None]:
        async with AsyncClient(cluster.endpoints, timeout=60) as client:

            async def add_step(old: Value | None) -> str:
                return str((number(old) if old else 0) + number(await client.get("update/step")))

            await client.put("update/step", "1")
            updates = (client.update(f"update/tasks/{it % 40}", add_step) for it in range(120))
            return await asyncio.gather(*updates)

    assert sorted(map(number, asyncio.run(count()))) == sorted([1, 2, 3] * 40)


def test_increments_are_applied_once_while_leaders_are_killed(cluster: Cluster) -> None:
    key, is_over = "update/failover", threading.Event()
    numbers: list[int] = []

    def count(client: Client) -> None:
        while not is_over.is_set():
            numbers.append(number(client.update(key, add_one)))

    async def count_async() -> None:
        async with AsyncClient(cluster.endpoints, timeout=60) as client:
            while not is_over.is_set():
                numbers.append(number(await client.update(key, add_one)))

    with ThreadPoolExecutor(4) as pool, Client(cluster.endpoints, timeout=60) as client:
        workers = [pool.submit(count, client) for _ in range(3)]
        workers.append(pool.submit(asyncio.run, count_async()))
        try:
            for _ in range(2):
                wait_for_more(numbers, 10)
                leader = cluster.leader_of(key)
                cluster.kill(leader)
                wait_for_more(numbers, 10)
                cluster.start(leader)
        finally:
            is_over.set()
        for worker in workers:
            worker.result()
        assert number(client.get(key)) == len(numbers)
    assert sorted(numbers) == list(range(1, len(numbers) + 1))


def test_a_lost_response_does_not_run_the_function_again(client: Client, cluster: Cluster) -> None:
    seen: list[Value | None] = []
    with Proxy(cluster.endpoints[0]) as proxy, Client(proxy.endpoint, timeout=20) as unlucky:

        def add_and_lose(old: Value | None) -> str:
            seen.append(old)
            proxy.drops_responses = True
            return add_one(old)

        with ThreadPoolExecutor(1) as pool, client.watch("update/lost") as watch:
            updating = pool.submit(unlucky.update, "update/lost", add_and_lose)
            assert next(watch).kind == "put"
            # A retry that was not recognized would fail its condition now.
            client.put("update/lost", "10")
            proxy.drops_responses = False
            assert number(updating.result()) == 1
    assert (seen, number(client.get("update/lost"))) == ([None], 10)


def test_an_unknown_outcome_ends_the_update() -> None:
    network = Network([value(b"1", 1), SILENT])
    update = Update(ConflictRetries(network.nodes(), 5.0, None), "key", "keep", None)
    with pytest.raises(OutcomeUnknownError) as caught:
        network.run(update.write(add_one(network.run(update.read()))))
    assert caught.value.idempotency_key is None
    assert network.time <= 5.0
    assert len({it.request.headers["Idempotency-Key"] for it in network.sent[1:]}) == 1


@pytest.mark.parametrize(("timeout", "seconds"), [(None, 30.0), (2.0, 2.0)])
def test_conflicts_back_off_until_the_timeout(timeout: float | None, seconds: float) -> None:
    network = Network([lambda request: value(b"1", 1) if request.method == "GET" else TAKEN])
    update = Update(ConflictRetries(network.nodes(), 5.0, timeout), "key", "keep", None)

    def run() -> None:
        while not network.run(update.write(add_one(network.run(update.read())))):
            network.run(update.back_off())

    with pytest.raises(ConditionFailedError, match="nothing was written") as caught:
        run()
    assert (caught.value.version, round(network.time, 3)) == (7, seconds)
    assert len(network.sent) < 200
    assert min(it.seconds for it in network.sent) >= 1.0


def test_the_expiry_and_the_content_type_stay_unless_they_are_given(client: Client) -> None:
    client.put("update/kept", "1", ttl=600, content_type="text/plain")
    before = client.get("update/kept")
    after = client.update("update/kept", add_one)
    assert before is not None
    assert after is not None
    assert after == client.get("update/kept")
    assert (after.expires_at, after.content_type) == (before.expires_at, "text/plain")

    renewed = client.update("update/kept", add_one, ttl=timedelta(hours=1))
    for it in (renewed, client.get("update/kept")):
        assert it is not None
        assert it.expires_at is not None
        assert before.expires_at is not None
        assert it.expires_at - before.expires_at > timedelta(minutes=45)

    cleared = client.update("update/kept", add_one, ttl=None, content_type="text/csv")
    assert cleared is not None
    assert cleared == client.get("update/kept")
    assert (cleared.expires_at, cleared.content_type) == (None, "text/csv")


def test_a_deletion_spares_a_concurrent_write(client: Client) -> None:
    client.put("update/deleted", "0")

    def delete_if_zero(old: Value | None) -> Change:
        if number(old) != 0:
            return old
        client.put("update/deleted", "5")
        return ABSENT

    assert number(client.update("update/deleted", delete_if_zero)) == 5
    for _ in range(2):
        assert client.update("update/deleted", lambda _: ABSENT) is None
        assert client.get("update/deleted") is None
    assert client.update("update/deleted", lambda old: old) is None


def test_a_function_that_fails_or_returns_nothing_changes_nothing(client: Client) -> None:
    client.put("update/failed", "1")
    before = client.get("update/failed")
    with pytest.raises(TypeError, match="returned NoneType"):
        client.update("update/failed", lambda _: None)
    # The function's own failed condition is no conflict of the update.
    with pytest.raises(ConditionFailedError, match="the key has version"):
        client.update(
            "update/failed", lambda _: str(client.put("update/failed", "", if_absent=True))
        )
    assert client.update("update/failed", lambda old: old) == before
    assert client.get("update/failed") == before
