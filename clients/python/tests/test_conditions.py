"""Conditions of all writes, and the rejection of `if_version=None`."""

from __future__ import annotations

import asyncio
import dataclasses
import inspect
from collections.abc import Callable
from typing import Any
from unittest import mock

import pytest
from cluster import Cluster

from ringkv import (
    ABSENT,
    EXISTS,
    UNCONDITIONAL,
    Append,
    AsyncClient,
    BatchError,
    Check,
    Client,
    ConditionFailedError,
    Delete,
    Incr,
    Put,
    Touch,
)

# The arguments after the key.
WRITES: dict[Any, tuple[Any, ...]] = {
    Put: ("2",),
    Delete: (),
    Incr: (),
    Append: ("2",),
    Touch: (600,),
}
STYLES = ["blocking", "asyncio", "batch", "atomic"]


def writer(style: str, kind: Any, client: Client, cluster: Cluster) -> Callable[..., None]:
    """Returns a function that sends one kind of write in one style."""
    method, arguments = kind.__name__.lower(), WRITES[kind]

    async def write_async(key: str, **options: Any) -> None:
        async with AsyncClient(cluster.endpoints, timeout=20) as client:
            await getattr(client, method)(key, *arguments, **options)

    def write(key: str, **options: Any) -> None:
        if style == "blocking":
            getattr(client, method)(key, *arguments, **options)
        elif style == "asyncio":
            asyncio.run(write_async(key, **options))
        else:
            try:
                client.batch([kind(key, *arguments, **options)], atomic=style == "atomic")
            except BatchError as error:
                assert isinstance(error.results[0], Exception)  # noqa: PT017
                raise error.results[0] from None

    return write


@pytest.mark.parametrize("style", STYLES)
@pytest.mark.parametrize("kind", WRITES)
def test_every_write_takes_every_condition(
    style: str, kind: Any, client: Client, cluster: Cluster
) -> None:
    write, key = writer(style, kind, client, cluster), f"conditions/{style}/{kind.__name__}"
    for unmet in (EXISTS, 1):
        with pytest.raises(ConditionFailedError):
            write(key, if_version=unmet)
    assert client.get(key) is None
    # A touch of a missing key aborts an atomic batch, whatever its condition.
    if (kind, style) != (Touch, "atomic"):
        write(key, if_version=ABSENT)
    assert (client.get(key) is None) == (kind in (Delete, Touch))

    version = client.put(key, "1")
    before = client.get(key)
    for unmet in (ABSENT, version + 1):
        with pytest.raises(ConditionFailedError) as failed:
            write(key, if_version=unmet)
        assert failed.value.version == version
    assert client.get(key) == before

    for met in (None, EXISTS, UNCONDITIONAL):
        version = client.put(key, "1")
        before = client.get(key)
        write(key, if_version=met or version)
        assert client.get(key) != before


@pytest.mark.parametrize("style", STYLES)
@pytest.mark.parametrize("kind", WRITES)
def test_an_explicit_none_is_rejected(
    style: str, kind: Any, client: Client, cluster: Cluster
) -> None:
    key = f"none/{style}/{kind.__name__}"
    client.put(key, "1")
    before = client.get(key)
    with pytest.raises(ValueError, match=r"ringkv\.ABSENT"):
        writer(style, kind, client, cluster)(key, if_version=None)
    assert client.get(key) == before


def test_none_is_no_amount(client: Client) -> None:
    nothing: Any = None
    with pytest.raises(ValueError, match="by=None"):
        client.incr("none/amount", nothing)
    with pytest.raises(ValueError, match="by=None"):
        client.txn([Incr("none/amount", nothing)])
    assert client.get("none/amount") is None


def test_none_is_accepted_where_it_drops_no_condition() -> None:
    assert dataclasses.replace(Put("a", "1"), ttl=1).if_version is None
    assert Put("a", "1", if_version=None, if_absent=True) == Put("a", "1", if_absent=True)
    with pytest.raises(ValueError, match="if_version=None"):
        Check("a", if_version=None)


def test_async_writes_are_still_coroutine_functions() -> None:
    assert inspect.iscoroutinefunction(AsyncClient().put)
    assert isinstance(mock.MagicMock(AsyncClient).put, mock.AsyncMock)


def test_a_write_can_list_several_versions(client: Client) -> None:
    old, current = client.put("listed", "1"), client.put("listed", "2")
    assert client.incr("listed", if_version=[old, current]) == 3
    with pytest.raises(ConditionFailedError):
        client.delete("listed", if_version=(old, current))
    for invalid in ([], [current, ABSENT]):
        with pytest.raises(ValueError, match="invalid if_version"):
            client.put("listed", "4", if_version=invalid)


def test_incr_and_append_can_require_a_missing_key(client: Client) -> None:
    assert client.incr("created/n", if_absent=True) == 1
    client.append("created/log", "a", if_absent=True, content_type="text/plain")
    with pytest.raises(ConditionFailedError):
        client.incr("created/n", if_absent=True)
    with pytest.raises(ConditionFailedError):
        client.append("created/log", "b", if_absent=True)
    log = client.get("created/log")
    assert log is not None
    assert (log.text, log.content_type) == ("a", "text/plain")


@pytest.mark.parametrize("ttl", [None, 600])
def test_a_condition_on_the_expiry_detects_a_touch(client: Client, ttl: int | None) -> None:
    client.put("{touched}/a", "1", ttl=ttl)
    read = client.get("{touched}/a")
    assert read is not None
    check = Check("{touched}/a", if_version=read.version, if_expires_at=read.expires_at)
    client.batch([check], atomic=True)
    client.touch("{touched}/a", 900)
    with pytest.raises(ConditionFailedError):
        client.batch([check], atomic=True)
    with pytest.raises(ValueError, match="requires a version"):
        client.batch([Delete("{touched}/a", if_expires_at=read.expires_at)])
