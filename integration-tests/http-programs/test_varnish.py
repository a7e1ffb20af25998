"""Varnish with its default settings serves no stale response. It has no TLS."""

import os
import platform

import pytest

from cluster import reserve_ports
from proxies import is_listening
from routes import PLAIN, over, port_of


@pytest.fixture
def varnish(route, shell):
    root = f"{os.environ['VARNISH']}/usr"
    shell.variables["LD_LIBRARY_PATH"] = f"{root}/lib/{platform.machine()}-linux-gnu"

    reservation, port = reserve_ports()
    command = [f"{root}/sbin/varnishd", "-F", "-j", "none", "-T", "none"]
    command += ["-n", str(shell.home / "varnish"), "-a", f"127.0.0.1:{port}"]
    command += ["-b", f"127.0.0.1:{port_of(route.endpoints[0])}"]

    with reservation, shell.start(*command) as server:
        server.wait_until(lambda: is_listening(port))
        yield f"http://127.0.0.1:{port}"


@over(PLAIN, quick=["plain-direct"])
def test_reads_see_every_change(route, shell, varnish, key):
    def read(name):
        return shell.run(*route.curl, f"{varnish}/v1/kv/{key}/{name}")

    route.put(f"{key}/overwritten", b"old")
    route.put(f"{key}/deleted", b"old")
    assert read("overwritten") == "old"
    assert read("deleted") == "old"
    assert "not-found" in read("created")

    route.put(f"{key}/overwritten", b"new")
    route.delete(f"{key}/deleted")
    route.put(f"{key}/created", b"new")
    assert read("overwritten") == "new"
    assert "not-found" in read("deleted")
    assert read("created") == "new"
