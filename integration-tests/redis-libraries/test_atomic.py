"""Commands on several keys are atomic, with and without a common tag."""

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack

import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from support import Server, in_threads

KEYS = 20

Clients = list[redis.Redis]


@pytest.fixture
def clients(server: Server) -> Iterator[Clients]:
    """One client for each node. None of them retries, so that no error is hidden."""
    with ExitStack() as stack:
        urls = [server.url(node=node) for node in range(3)]
        retry = Retry(NoBackoff(), 0)
        yield [stack.enter_context(redis.Redis.from_url(url, retry=retry)) for url in urls]


@pytest.fixture(params=["{{{}}}", "{}:"], ids=["one_tag", "many_tags"])
def prefix(request: pytest.FixtureRequest, key: str) -> str:
    return request.param.format(key)


def numbered(prefix: str, count: int = KEYS) -> list[str]:
    return [f"{prefix}{number}" for number in range(count)]


def race(clients: Clients, write: Callable[[int], object], read: Callable[..., object]) -> None:
    """Calls `read` with each client until its result has changed often, while `write` runs in a loop."""
    finished = threading.Semaphore(0)

    def writer() -> None:
        readers, number = len(clients), 0
        while readers:
            write(number)
            number += 1
            readers -= finished.acquire(blocking=False)

    def reader(client: redis.Redis) -> None:
        deadline = time.monotonic() + 60
        try:
            changes, last = 0, read(client)
            while changes < 30:
                assert time.monotonic() < deadline, f"only {changes} changes were seen"
                result = read(client)
                changes, last = changes + (result != last), result
        finally:
            finished.release()

    in_threads(len(clients) + 1, lambda index: reader(clients[index - 1]) if index else writer())


@pytest.mark.parametrize("tags", [1, 2])
def test_mget_sees_all_of_an_mset_or_nothing(clients: Clients, prefix: str, tags: int) -> None:
    groups = [numbered(prefix.replace("}", f"{tag}}}") + f"{tag}:") for tag in range(tags)]
    # The groups alternate, and each key is named twice.
    names = [name for names in zip(*groups, strict=True) for name in names] * 2

    def write(number: int) -> None:
        clients[0].mset(dict.fromkeys(groups[number % tags], number))

    def read(client: redis.Redis) -> object:
        values = client.mget(names)
        for tag in range(tags):
            assert len(set(values[tag::tags])) == 1, f"torn: {values}"
        return values

    race(clients, write, read)


@pytest.mark.parametrize("command", ["EXISTS", "TOUCH"])
def test_a_count_sees_all_keys_or_none(clients: Clients, prefix: str, command: str) -> None:
    names = numbered(prefix)

    def write(number: int) -> object:
        # The pattern has no period. Transactions wait in line, so a reader may see only every
        # second write, and would miss all changes if the writes alternated.
        if number.bit_count() % 2:
            return clients[0].delete(*names)
        return clients[0].mset(dict.fromkeys(names, 1))

    def read(client: redis.Redis) -> object:
        count = client.execute_command(command, *names, names[0], f"{prefix}absent")
        assert count in (0, KEYS + 1), f"torn: {count}"
        return count

    race(clients, write, read)


@pytest.mark.parametrize("command", ["DEL", "UNLINK"])
def test_a_delete_removes_all_keys_or_none(clients: Clients, prefix: str, command: str) -> None:
    names, deletions = numbered(prefix), []

    def read(client: redis.Redis) -> object:
        count = client.execute_command(command, *names, names[0], f"{prefix}absent")
        assert count in (0, KEYS), f"torn: {count}"
        # Transactions wait in line, so the same client may delete the keys every time.
        if count:
            deletions.append(count)
        return len(deletions)

    race(clients, lambda _: clients[0].mset(dict.fromkeys(names, 1)), read)


def test_more_keys_than_an_atomic_batch_takes_still_work(clients: Clients, prefix: str) -> None:
    client, names = clients[0], numbered(prefix, 1200)
    for part in (names[:600], names[600:]):
        client.mset({name: name for name in part})
    for count in (1000, 1200):
        assert client.mget(names[:count]) == [name.encode() for name in names[:count]]
        assert client.exists(*names[:count], names[0]) == count + 1
    assert client.delete(*names[:1001], names[0]) == 1001
    assert client.delete(*names[200:]) == 199
