"""ccache and sccache, with the recipe's settings."""

import json
import shutil

from cluster import reserve_ports
from proxies import is_listening
from routes import ALL, DIRECT, PLAIN, over
from shell import build_tool

SOURCE = "int answer(void) { return 42; }\n"


def compile_with(cache, shell):
    """Returns the object file, and removes it."""
    shell.run(cache, "cc", "-c", "answer.c", "-o", "answer.o")

    output = shell.home / "answer.o"
    compiled = output.read_bytes()
    output.unlink()
    return compiled


def check_ccache(ccache, settings, shell, recipe):
    shell.write(".config/ccache/ccache.conf", settings)
    shell.write("answer.c", SOURCE)
    compiled = compile_with(ccache, shell)

    shutil.rmtree(shell.home / ".cache" / "ccache")
    assert compile_with(ccache, shell) == compiled

    statistics = dict(line.split() for line in shell.run(ccache, "--print-stats").splitlines())
    assert statistics["cache_miss"] == "0"
    assert statistics["remote_storage_hit"] == "1"
    assert statistics["remote_storage_error"] == "0"
    recipe.check_entries_expire()


@over(ALL, quick=DIRECT)
def test_the_system_ccache_gets_a_hit_through_the_local_proxy(shell, recipe):
    with recipe.local_proxy():
        check_ccache("ccache", recipe.settings("ccache")[0], shell, recipe)


@over(["tls-direct"])
def test_a_recent_ccache_gets_a_hit_through_the_local_proxy(shell, recipe):
    with recipe.local_proxy():
        check_ccache(build_tool("ccache"), recipe.settings("ccache")[0], shell, recipe)


@over(PLAIN)
def test_a_recent_ccache_sets_the_expiry_itself(shell, recipe):
    check_ccache(build_tool("ccache"), recipe.settings("ccache")[1], shell, recipe)


@over(DIRECT)
def test_sccache_gets_a_hit_from_the_redis_port(shell, recipe):
    sccache = build_tool("sccache")
    [exports] = recipe.settings("sccache")
    serve = f'{exports}SCCACHE_START_SERVER=1 SCCACHE_NO_DAEMON=1 exec "$0"'
    shell.write("answer.c", SOURCE)

    reservation, port = reserve_ports()
    shell.variables["SCCACHE_SERVER_PORT"] = str(port)
    with reservation, shell.start("sh", "-c", serve, sccache) as server:
        server.wait_until(lambda: is_listening(port))

        def statistics():
            return json.loads(shell.run(sccache, "--show-stats", "--stats-format=json"))["stats"]

        compiled = compile_with(sccache, shell)
        server.wait_until(lambda: statistics()["cache_writes"] == 1)

        assert compile_with(sccache, shell) == compiled
        assert statistics()["cache_hits"]["counts"] == {"C/C++": 1}

    recipe.check_entries_expire()
