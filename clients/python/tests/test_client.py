"""The calls of both clients against a real cluster."""

from __future__ import annotations

import asyncio
import os
import threading
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from cluster import Cluster

from ringkv import (
    AccessError,
    AsyncClient,
    BatchError,
    Check,
    Client,
    ConditionFailedError,
    Delete,
    Event,
    Get,
    Incr,
    LockLostError,
    LockTakenError,
    Put,
    RefusedError,
    Touch,
    UnavailableError,
)


def test_a_value_comes_back_as_it_was_stored(client: Client) -> None:
    version = client.put("value", b"\x00\xff", ttl=timedelta(minutes=1), content_type="image/png")
    value = client.get("value")
    assert value is not None
    assert (value.data, value.version, value.content_type) == (b"\x00\xff", version, "image/png")
    assert value.expires_at is not None
    assert timedelta(seconds=50) < value.expires_at - datetime.now(UTC) < timedelta(seconds=70)
    assert client.touch("value", None)
    assert client.append("value", "!") > version
    value = client.get("value")
    assert value is not None
    assert (value.data, value.expires_at) == (b"\x00\xff!", None)
    client.delete("value")
    assert client.get("value") is None
    assert not client.touch("value", 60)


def test_of_two_writers_with_one_version_the_second_is_told_the_new_one(client: Client) -> None:
    first = client.put("shared", "1", if_absent=True)
    second = client.put("shared", "2", if_version=first)
    with pytest.raises(ConditionFailedError, match="nothing was written") as caught:
        client.put("shared", "3", if_version=first)
    assert caught.value.version == second
    with pytest.raises(ConditionFailedError):
        client.delete("shared", if_version=first)
    with pytest.raises(ValueError, match="mutually exclusive"):
        client.put("shared", "3", if_version=first, if_absent=True)


def test_any_bytes_are_a_key(client: Client) -> None:
    keys = [b"keys/" + bytes([byte]) for byte in range(256)]
    keys += [b"keys/../x", b"keys//x", "keys/grün".encode(), b"keys/" + b"\xff" * 4000]
    client.batch([Put(key, key) for key in keys])
    assert dict(client.scan("keys/")).keys() == set(keys)
    assert list(client.keys("keys/")) == sorted(keys)
    assert set(client.keys("keys/", by_partition=True)) == set(keys)
    assert next(client.keys("keys/", after=b"keys/a")) == b"keys/b"
    for key in keys:
        value = client.get(key)
        assert value is not None
        assert value.data == key


def test_a_batch_has_results_and_keeps_errors_apart(client: Client) -> None:
    stored, number, value, _, touched = client.batch(
        [Put("b/1", "x", ttl=60), Incr("b/2", 5), Get("b/1"), Delete("b/1"), Touch("b/3", 1)]
    )
    assert (stored.version, number.number, touched.version) == (value.version, 5, None)
    assert value.value is not None
    assert value.value.expires_at is not None
    with pytest.raises(BatchError) as caught:
        client.batch([Put("b/2", "x", if_absent=True), Incr("b/2")])
    refused, counted = caught.value.results
    assert isinstance(refused, ConditionFailedError)
    assert not isinstance(counted, Exception)
    assert counted.number == 6
    with pytest.raises(ConditionFailedError) as failed:
        client.batch([Incr("{b}/1"), Put("{b}/2", "", if_version=1)], atomic=True)
    assert failed.value.operation == 1
    assert client.get("{b}/1") is None
    with pytest.raises(RefusedError, match="keys-apart"):
        client.batch([Incr("one"), Incr("two")], atomic=True)
    assert client.batch([]) == []


def test_an_atomic_batch_checks_keys_without_writing_them(client: Client) -> None:
    version = client.put("{c}/price", "3")
    order = [
        Check("{c}/price", if_version=version),
        Check("{c}/closed", if_absent=True),
        Incr("{c}/orders"),
    ]
    assert [client.batch(order, atomic=True)[2].number for _ in range(2)] == [1, 2]
    for changed, place in [("{c}/closed", 1), ("{c}/price", 0)]:
        client.put(changed, "4")
        with pytest.raises(ConditionFailedError) as failed:
            client.batch(order, atomic=True)
        assert failed.value.operation == place
    assert client.incr("{c}/orders") == 3


def test_a_watch_tells_what_follows_and_continues_from_its_token(client: Client) -> None:
    with client.watch("w/", values=True) as watch:
        client.put("w/a", "1")
        client.delete("w/a")
        events = [next(watch), next(watch)]
        assert [(event.kind, event.key) for event in events] == [
            ("put", b"w/a"),
            ("delete", b"w/a"),
        ]
        token = watch.token
    version = client.put("w/b", "2")
    again = client.watch("w/", values=True, token=token)
    last = next(event for event in again if event.key == b"w/b")
    assert last == Event("put", b"w/b", version, b"2")
    # Another thread can end it.
    threading.Timer(0.1, again.close).start()
    # The events of another partition may be repeated, in any order with this one.
    assert {event.key for event in again} <= {b"w/a"}


def test_a_lock_excludes_others_and_notices_that_it_was_taken_away(client: Client) -> None:
    def ends_at() -> datetime:
        held = client.get("lock")
        assert held is not None
        assert held.expires_at is not None
        return held.expires_at

    with client.lock("lock", ttl=3) as lock:
        at_first = ends_at()
        while ends_at() == at_first:
            with pytest.raises(LockTakenError, match=f"pid {os.getpid()}"):
                client.lock("lock", wait=0.1).__enter__()
        lock.check()
    first = lock.token
    second = client.lock("lock", wait=0)
    with pytest.raises(LockLostError), second:
        client.delete("lock")
    assert second.token > first


def test_the_client_for_asyncio_has_the_same_calls(cluster: Cluster) -> None:
    async def use() -> None:
        async with AsyncClient(cluster.endpoints, timeout=20) as client:
            async with client.watch("aio/") as watch:
                version = await client.put("aio/a", "1", ttl=60)
                assert await anext(watch) == Event("put", b"aio/a", version)
                # Giving up an event is no reason to miss it.
                with pytest.raises(TimeoutError):
                    await asyncio.wait_for(anext(watch), 0.1)
                numbers = await asyncio.gather(*(client.incr("aio/n") for _ in range(50)))
                assert sorted(numbers) == list(range(1, 51))
                assert (await anext(watch)).key == b"aio/n"
            value = await client.get("aio/a")
            assert value is not None
            assert value.text == "1"
            assert await client.append("aio/a", "2") > version
            assert await client.touch("aio/a", None)
            assert [key async for key in client.keys("aio/")] == [b"aio/a", b"aio/n"]
            assert [value.text async for _, value in client.scan("aio/")] == ["12", "50"]
            assert (await client.batch([Get("aio/n")]))[0].value is not None
            await client.delete("aio/a")
            async with client.lock("aio/lock", ttl=5) as lock:
                lock.check()
                with pytest.raises(LockTakenError):
                    await client.lock("aio/lock", wait=0).__aenter__()

    asyncio.run(use())


def test_a_forked_process_has_connections_of_its_own(client: Client) -> None:
    client.put("fork", "parent")
    child = os.fork()
    if child == 0:
        value = client.get("fork")
        os._exit(0 if value and value.text == "parent" else 1)
    for number in range(50):
        client.put("fork/parent", str(number))
    assert os.waitpid(child, 0)[1] == 0


def test_a_secure_cluster_wants_a_token_over_verified_tls(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, "--secure", "--nodes", "1")
    credentials, ca = tmp_path / "credentials", tmp_path / "credentials" / "ca.crt"

    async def read_and_watch() -> None:
        async with AsyncClient(credentials=credentials) as client, client.watch("secret") as watch:
            assert (await client.get("secret")) is not None
            version = await client.put("secret", "2")
            assert (await anext(watch)).version == version

    try:
        with Client(credentials=credentials) as client:
            client.put("secret", "1")
            assert "rk_" not in repr(client) + repr(vars(client))
            with client.watch("secret") as watch:
                threading.Timer(0.1, watch.close).start()
                assert list(watch) == []
        # As a Windows editor saves it.
        admin = credentials / "admin.token"
        admin.write_text(admin.read_text(), encoding="utf-8-sig", newline="\r\n")
        asyncio.run(read_and_watch())
        access = ("--read", "shop/", "--write", "shop/")
        token = cluster.kvctl("--credentials", str(credentials), "token", "create", "shop", *access)
        with Client(cluster.endpoints, ca=ca, token=token) as client:
            client.put("shop/1", "a chair")
            with pytest.raises(AccessError, match="allow"):
                client.get("secret")
            with pytest.raises(AccessError):
                client.head("secret")
        with Client(cluster.endpoints, ca=ca) as client, pytest.raises(AccessError):
            client.get("secret")
        with (
            Client(cluster.endpoints, timeout=0.5) as client,
            pytest.raises(UnavailableError, match="certificate"),
        ):
            client.get("secret")
        plain = cluster.endpoints[0].replace("https", "http")
        with Client(plain) as client, pytest.raises(RefusedError, match="tls-required"):
            client.get("secret")
        with pytest.raises(ValueError, match="https:// endpoints only"):
            Client(plain, token="rk_1_2")
    finally:
        cluster.close()
