"""The ways in which a program reaches a cluster. `tls` stands for TLS with tokens."""

import json
import ssl
import urllib.error
import urllib.request
from base64 import urlsafe_b64encode
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from email.message import Message
from pathlib import Path

import pytest

from cluster import Cluster, reserve_ports
from proxies import LoadBalancer

PLAIN = ("plain-direct", "plain-nginx", "plain-haproxy-http")
TLS = ("tls-direct", "tls-nginx", "tls-haproxy-http")
ALL = PLAIN + TLS
DIRECT = ("plain-direct", "tls-direct")
# Here a program negotiates HTTP/2 with the node itself.
HTTP2 = ("tls-direct", "tls-haproxy-tcp")


def over(routes: Sequence[str], quick: Sequence[str] = ()) -> pytest.MarkDecorator:
    """Runs a test over each route. Only the routes in `quick` run in `make test`."""
    cases = [pytest.param(name, marks=() if name in quick else pytest.mark.slow) for name in routes]
    return pytest.mark.parametrize("route", cases, indirect=True)


@dataclass
class Response:
    status: int
    headers: Message
    body: bytes


@dataclass
class Route:
    """A program uses `endpoints`. The methods prepare and check keys without the proxy."""

    cluster: Cluster
    endpoints: list[str]
    ca: str | None = None
    token: str | None = None

    @property
    def headers(self) -> dict[str, str]:
        return {"Authorization": f"Bearer {self.token}"} if self.token else {}

    @property
    def environment(self) -> dict[str, str]:
        """The settings of the examples and the drivers."""
        variables = {"KV_ENDPOINTS": ",".join(self.endpoints)}
        if self.ca and self.token:
            variables |= {"KV_CA": self.ca, "KV_TOKEN": self.token}
        return variables

    @property
    def curl(self) -> list[str]:
        command = ["curl", "--disable", "--silent", "--show-error"]
        if self.ca and self.token:
            command += ["--cacert", self.ca, "--oauth2-bearer", self.token]
        return command

    def url(self, key: str) -> str:
        return f"{self.endpoints[0]}/v1/kv/{key}"

    def get(self, key: str) -> bytes | None:
        response = self._send("GET", key_path(key))
        assert response.status in (200, 404), response
        return response.body if response.status == 200 else None

    def put(self, key: str, value: bytes) -> None:
        response = self._send("PUT", key_path(key), value)
        assert response.status == 204, response

    def delete(self, key: str) -> None:
        response = self._send("DELETE", key_path(key))
        assert response.status == 204, response

    def expires_at(self, key: str) -> float | None:
        """The key's expiry, in Unix seconds."""
        response = self._send("HEAD", key_path(key))
        assert response.status == 200, response

        milliseconds = response.headers["KV-Expires-At"]
        return int(milliseconds) / 1000 if milliseconds else None

    def scan(self, prefix: str) -> list[str]:
        response = self._send("GET", f"/v1/kv?prefix={prefix}&keys_only=true&limit=1000")
        assert response.status == 200, response

        page = json.loads(response.body)
        assert not page.get("next"), "the keys must fit on one page"
        return [item["key"] for item in page["items"]]

    def _send(self, method: str, path: str, body: bytes | None = None) -> Response:
        url = self.cluster.endpoints[0] + path
        request = urllib.request.Request(url, body, self.headers, method=method)
        context = ssl.create_default_context(cafile=self.ca) if self.ca else None

        try:
            response = urllib.request.urlopen(request, context=context, timeout=30)
        except urllib.error.HTTPError as error:
            response = error

        with response:
            return Response(response.status, response.headers, response.read())


def key_path(key: str) -> str:
    return "/v1/kv64/" + urlsafe_b64encode(key.encode()).decode().rstrip("=")


def port_of(endpoint: str) -> int:
    return int(endpoint.rpartition(":")[2])


@contextmanager
def open_route(cluster: Cluster, proxy: str, directory: Path) -> Iterator[Route]:
    """Starts the proxy with its configuration from `deploy/`, unless it is `direct`."""
    route = Route(cluster, cluster.endpoints)
    credentials = cluster.folder / "credentials"
    if credentials.exists():
        route.ca = str(credentials / "ca.crt")
        route.token = (credentials / "admin.token").read_text().strip()

    if proxy == "direct":
        yield route
        return

    # The configurations name three nodes, so a single node appears three times.
    nodes = [port_of(endpoint) for endpoint in cluster.endpoints * 3][:3]
    certificate = credentials / "n1" if route.ca else None
    scheme = "https" if route.ca else "http"

    reservation, port = reserve_ports()
    with reservation, closing(LoadBalancer(proxy, port, nodes, directory, certificate)):
        route.endpoints = [f"{scheme}://127.0.0.1:{port}"]
        yield route
