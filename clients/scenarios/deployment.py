"""A cluster, and a route by which clients reach it."""

from __future__ import annotations

import ssl
import urllib.request
from contextlib import ExitStack, closing
from pathlib import Path

from cluster import Cluster, reserve_ports
from link import Link

from drivers import DRIVERS, Driver
from proxies import LoadBalancer


class Deployment(ExitStack):
    """Owns the proxy, the links and the drivers of one scenario."""

    def __init__(self, cluster: Cluster, route: str, directory: Path) -> None:
        super().__init__()
        self.cluster, self.route = cluster, route
        credentials = cluster.folder / "credentials"
        self.ca = str(credentials / "ca.crt") if credentials.exists() else None
        self._token = (credentials / "admin.token").read_text().strip() if self.ca else None
        self._ports = [int(endpoint.rpartition(":")[2]) for endpoint in cluster.endpoints]
        if route != "direct":
            nodes, (reserved, port) = (
                self.enter_context(closing(Link(self._ports))),
                reserve_ports(),
            )
            self.push(reserved)
            proxy = LoadBalancer(
                route, port, nodes.ports, directory, credentials / "n1" if self.ca else None
            )
            self.proxy, self._ports = self.enter_context(closing(proxy)), [port]

    def connect(
        self,
        name: str,
        *,
        clients: int = 1,
        use_ring: bool = False,
        multiplex: bool = True,
        host: str = "127.0.0.1",
    ) -> tuple[Driver, Link]:
        """Starts a driver behind a link of its own."""
        link = self.enter_context(closing(Link(self._ports, host)))
        endpoints = ",".join(
            f"{'https' if self.ca else 'http'}://{host}:{port}" for port in link.ports
        )
        setup: dict[str, object] = {
            "endpoints": endpoints,
            "clients": clients,
            "use_ring": use_ring,
            "multiplex": multiplex,
            "ca": self.ca,
            "token": self._token,
        }
        return self.enter_context(closing(Driver(name, setup))), link

    def connect_all(self, clients: int) -> list[Driver]:
        """Starts every driver. Without a proxy, the Rust client also runs with the ring."""
        kinds = [(name, False) for name in DRIVERS] + [("rust", True)] * (self.route == "direct")
        return [self.connect(name, clients=clients, use_ring=ring)[0] for name, ring in kinds]

    def gets_by_node(self) -> list[float]:
        """The number of gets that each node has received from clients."""
        context = ssl.create_default_context(cafile=self.ca) if self.ca else None
        headers, counts = {"Authorization": f"Bearer {self._token}"} if self.ca else {}, []
        for endpoint in self.cluster.endpoints:
            request = urllib.request.Request(f"{endpoint}/metrics", headers=headers)
            with urllib.request.urlopen(request, context=context, timeout=20) as response:
                lines = [
                    it
                    for it in response
                    if it.startswith(b'ringkv_http_requests_total{operation="get"')
                ]
            counts.append(sum((float(line.split()[-1]) for line in lines), 0.0))
        return counts
