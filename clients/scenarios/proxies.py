"""nginx and HAProxy, with the configurations in `deploy/`."""

from __future__ import annotations

import os
import platform
import re
import socket
import subprocess
import time
from pathlib import Path

DEPLOY = Path(__file__).parents[2] / "deploy"
CONFIGURATIONS = {
    "nginx": "nginx.conf",
    "haproxy-http": "haproxy-http.cfg",
    "haproxy-tcp": "haproxy.cfg",
}


class ProxyServer:
    """nginx or HAProxy, with a configuration `text` that listens on `port`."""

    def __init__(self, kind: str, text: str, port: int, directory: Path) -> None:
        file = directory / "proxy.conf"
        if kind == "nginx":
            paths = "".join(
                f"{it}_temp_path {it};"
                for it in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
            )
            main = "daemon off; master_process off; pid pid; events { worker_connections 4000; }"
            file.write_text(f"{main} http {{ access_log off; {paths}\n{text} }}")
            self._command = ["nginx", "-e", "stderr", "-p", str(directory), "-c", str(file)]
        else:
            file.write_text(text)
            self._command = ["haproxy", "-q", "-db", "-f", str(file)]
        self._processes: list[subprocess.Popen[bytes]] = []
        self._start()
        while not is_listening(port):
            assert self._processes[0].poll() is None, f"{kind} has not started"
            time.sleep(0.01)

    def reload(self) -> subprocess.Popen[bytes]:
        """Starts another HAProxy, which takes over the port. Returns the process that now stops softly."""
        old = self._processes[-1]
        self._start("-sf", str(old.pid))
        return old

    def close(self) -> None:
        """Ends the proxy."""
        for process in self._processes:
            process.kill()
            process.wait()

    def _start(self, *more: str) -> None:
        root = Path(os.environ.get("PROXIES", "/")) / "usr"
        libraries = f"{root}/lib/{platform.machine()}-linux-gnu:{root}/lib"
        command = [str(root / "sbin" / self._command[0]), *self._command[1:], *more]
        self._processes.append(subprocess.Popen(command, env={"LD_LIBRARY_PATH": libraries}))


class LoadBalancer(ProxyServer):
    """A proxy in front of three ports. With a node's `credentials`, an HTTP proxy terminates TLS on both sides."""

    def __init__(
        self, kind: str, port: int, nodes: list[int], directory: Path, credentials: Path | None
    ) -> None:
        text = (DEPLOY / CONFIGURATIONS[kind]).read_text()
        if credentials:
            pem = directory / "proxy.pem"
            pem.write_text(
                "".join((credentials / it).read_text() for it in ("node.crt", "node.key"))
            )
            text = with_tls(kind, text, pem)
        for host, local in zip((9, 1, 2, 3), (port, *nodes), strict=True):
            text = text.replace(f"10.0.0.{host}:7400", f"127.0.0.1:{local}")
        assert "10.0.0." not in text, "every address must be on loopback"
        super().__init__(kind, text, port, directory)


def with_tls(kind: str, text: str, pem: Path) -> str:
    """Adapts a configuration to a secure cluster."""
    if kind != "haproxy-tcp":
        # The timeout now includes the TLS handshake.
        text = re.sub("(connect.*) 1s", r"\1 5s", text)
    if kind == "nginx":
        listen = f"0.9:7400 ssl; ssl_certificate {pem}; ssl_certificate_key {pem}; proxy_ssl_protocols TLSv1.3"
        return text.replace("0.9:7400", listen).replace("http://ringkv", "https://ringkv")
    if kind == "haproxy-http":
        return text.replace("0.9:7400", f"0.9:7400 ssl crt {pem}").replace(
            "rise 2", "rise 2 ssl verify none"
        )
    return text.replace("rise 2", "rise 2 check-ssl verify none")


def is_listening(port: int) -> bool:
    """Whether a port on loopback accepts connections."""
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0
