"""Calls that share an HTTP/2 connection do not make each other fail.

The node is paused until the driver has sent all calls. It has no peers, so a long pause causes no election.
"""

import time
from collections import Counter

import pytest

from routes import HTTP2, over

pytestmark = pytest.mark.own_cluster("--nodes", "1", "--zones", "1")

# A node rejects all waiting writes after a stall of two seconds, which it notices a little late.
STALL_SECONDS = 1.8


def check_writes_during_a_pause(command, writes, route, shell, key):
    with shell.start(*command, route.url(key), str(writes)) as driver:
        driver.wait_for("connected")

        paused_at = time.monotonic()
        with route.cluster.paused("n1"):
            driver.proceed()
            driver.wait_for("sent")
        has_stalled = time.monotonic() - paused_at >= STALL_SECONDS

        driver.wait_for("done")

    # On a busy machine, the node may shed load. Each write must still get its own response.
    results = Counter(driver.lines()[2:-1])
    assert results["HTTP/2 204"] + results["HTTP/2 503"] == writes, results
    assert results["HTTP/2 204"] == len(route.scan(key))
    assert results["HTTP/2 204"] > 0 or has_stalled


@over(HTTP2, quick=["tls-direct"])
def test_missed_deadlines_in_go_do_not_fail_other_calls(route, shell, programs, key):
    check_writes_during_a_pause(programs.command("go", "deadlines"), 40, route, shell, key)


@over(HTTP2, quick=["tls-direct"])
def test_java_makes_300_calls_at_once(route, shell, programs, key):
    check_writes_during_a_pause(programs.command("java", "burst"), 300, route, shell, key)
