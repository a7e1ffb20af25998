"""Most tests share two clusters, one with TLS and one without, and use unique keys."""

import uuid
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from cluster import Cluster
from languages import Programs
from recipe import Recipe, blocks
from routes import Route, open_route
from shell import Shell

SECURITY = {"plain": [], "tls": ["--secure"]}


def shared_cluster(security: str, directories: pytest.TempPathFactory) -> Iterator[Cluster]:
    node_arguments = blocks("Prepare the cluster")[0].split()
    arguments = [*SECURITY[security], "--redis", "--", *node_arguments]
    with closing(Cluster(directories.mktemp(security), *arguments)) as cluster:
        yield cluster


@pytest.fixture(scope="session")
def plain_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    yield from shared_cluster("plain", tmp_path_factory)


@pytest.fixture(scope="session")
def tls_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    yield from shared_cluster("tls", tmp_path_factory)


@pytest.fixture
def route(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Route]:
    """One of the routes that the test names with `over`."""
    security, _, proxy = request.param.partition("-")
    own_cluster = request.node.get_closest_marker("own_cluster")

    with ExitStack() as cleanup:
        if own_cluster:
            directory = tmp_path_factory.mktemp("cluster")
            cluster = Cluster(directory, *SECURITY[security], *own_cluster.args)
            cleanup.callback(cluster.close)
        else:
            cluster = request.getfixturevalue(f"{security}_cluster")

        yield cleanup.enter_context(open_route(cluster, proxy, tmp_path_factory.mktemp("proxy")))


@pytest.fixture
def shell(route: Route, tmp_path: Path) -> Shell:
    return Shell(tmp_path, route.environment)


@pytest.fixture(scope="session")
def programs(tmp_path_factory: pytest.TempPathFactory) -> Programs:
    return Programs(tmp_path_factory.mktemp("programs"))


@pytest.fixture
def key() -> str:
    return uuid.uuid4().hex


@pytest.fixture
def recipe(route: Route, key: str, tmp_path: Path) -> Recipe:
    return Recipe(route, key, tmp_path)
