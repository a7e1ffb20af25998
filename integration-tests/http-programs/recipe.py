"""The settings in docs/recipes/build-cache.md, with a test's addresses, paths and key prefix."""

import re
import shlex
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from cluster import reserve_ports
from proxies import ProxyServer
from routes import Route, port_of

PAGE = Path(__file__).parents[2] / "docs" / "recipes" / "build-cache.md"
TTL_SECONDS = 7 * 24 * 3600


def blocks(heading: str) -> list[str]:
    """The code blocks of a section."""
    section = PAGE.read_text().split(f"\n## {heading}\n")[1].split("\n## ")[0]
    return re.findall(r"```\w*\n(.*?)```", section, re.DOTALL)


class Recipe:
    def __init__(self, route: Route, prefix: str, directory: Path) -> None:
        self._route = route
        self._prefix = prefix
        self._directory = directory
        self._started_at = time.time()
        self.token = self._create_token() if route.ca else "unused"

        redis_port = port_of(route.cluster.endpoints[0]) + 2
        self._replacements = {
            "builds/": f"{prefix}/",
            "kv.example:7400": f"127.0.0.1:{port_of(route.endpoints[0])}",
            "kv.example:6379": f"127.0.0.1:{redis_port}",
            "kv.example": "localhost",
            "/etc/ringkv/ca.crt": str(route.ca),
            "/etc/ringkv/": f"{directory}/",
        }

    def settings(self, heading: str) -> list[str]:
        return [self._adapt(block) for block in blocks(heading)]

    @contextmanager
    def local_proxy(self) -> Iterator[str]:
        """Runs the page's nginx, and yields its URL. From now on, `settings` uses its port."""
        reservation, port = reserve_ports()
        self._replacements["127.0.0.1:7480"] = f"127.0.0.1:{port}"
        [configuration] = self.settings("Local proxy")

        with reservation, closing(ProxyServer("nginx", configuration, port, self._directory)):
            yield f"http://127.0.0.1:{port}"

    def check_entries_expire(self) -> None:
        keys = self._route.scan(self._prefix)
        assert keys, "the cache is empty"

        for key in keys:
            expires_at = self._route.expires_at(key)
            assert expires_at, f"{key} never expires"

            written_at = expires_at - TTL_SECONDS
            assert self._started_at - 1 <= written_at <= time.time() + 1, f"{key}: {expires_at}"

    def _create_token(self) -> str:
        cluster = self._route.cluster
        [command] = blocks("Create a token")
        command = command.replace("builds", self._prefix)
        command = command.replace("creds", shlex.quote(str(cluster.folder / "credentials")))

        arguments = shlex.split(command)[1:]
        return cluster.kvctl("--endpoints", cluster.endpoints[0], *arguments).strip()

    def _adapt(self, text: str) -> str:
        if not self._route.ca:
            text = text.replace("https://", "http://").replace("rediss://", "redis://")
            text = re.sub(r".*/etc/ringkv/.*\n", "", text)

        for written, actual in self._replacements.items():
            text = text.replace(written, actual)
        return re.sub(r"\bTOKEN\b", self.token, text)
