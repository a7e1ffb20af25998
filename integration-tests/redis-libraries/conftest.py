"""The servers under test. Every test runs against Redis, as the control, and against ringkv.

The servers last for the whole session. Tests use unique keys, because ringkv rejects FLUSHDB in
database 0. A module that clears a database has a database number of its own.
"""

import uuid

import pytest
import redis

from servers import run_redis, run_ringkv
from support import HOST, wait_until

SERVERS = ["redis", "ringkv"]


def pytest_addoption(parser):
    parser.addoption("--server", choices=SERVERS, help="test only this server (default: both)")


def pytest_generate_tests(metafunc):
    if "server_name" in metafunc.fixturenames:
        chosen = metafunc.config.getoption("server")
        metafunc.parametrize("server_name", [chosen] if chosen else SERVERS, scope="session")


@pytest.fixture(scope="session")
def server(server_name, tmp_path_factory):
    """A standalone Redis, or three ringkv nodes."""
    run = run_redis if server_name == "redis" else run_ringkv
    with run(tmp_path_factory.mktemp(server_name)) as server:
        yield server


@pytest.fixture(scope="session")
def cluster_server(server_name, server, tmp_path_factory):
    """A server for Cluster clients: one Redis that owns all slots, or the same ringkv nodes."""
    if server_name == "ringkv":
        yield server
        return
    directory = tmp_path_factory.mktemp("redis-cluster")
    # A node without peers does not learn its own address.
    arguments = ["--cluster-enabled", "yes", "--cluster-announce-ip", HOST]
    with run_redis(directory, *arguments) as node:
        with redis.Redis.from_url(node.url()) as client:
            client.execute_command("CLUSTER ADDSLOTSRANGE", 0, 16383)
            wait_until(lambda: client.execute_command("CLUSTER INFO")["cluster_state"] == "ok")
        yield node


@pytest.fixture
def key():
    """A unique name without a tag."""
    return uuid.uuid4().hex


@pytest.fixture
def bystander(server, key):
    """Checks that a key in database 0 survives the test."""
    with redis.Redis.from_url(server.url()) as client:
        client.set(key, "kept")
        yield
        assert client.get(key) == b"kept"
