"""The programs in clients/examples."""

import json
import time

import pytest

from languages import LANGUAGES
from proxy import Proxy
from routes import ALL, over

each_language = pytest.mark.parametrize("language", LANGUAGES)

TOUR = ["count: 1", "value: 1", "swapped: true", "swapped again: false"]


class LosesResults(Proxy):
    """Loses the response to an applied write, but not the rejection that tells a client the time."""

    def filter_response(self, data):
        self.drops_responses = b"etag:" in data.lower()
        return super().filter_response(data)


def check_tour(command, keys, route, shell):
    lines = shell.run(*command, *keys).splitlines()

    events = [line for line in lines if line.startswith("event: ")]
    assert [line for line in lines if line not in events] == TOUR * len(keys)

    for key, event in zip(keys, events, strict=True):
        change = json.loads(event.split(" ", 2)[2])
        assert change["key"].startswith(key)
        assert route.get(key) == b"10"


@over(ALL, quick=["tls-direct"])
@each_language
def test_any_key_is_safe(language, route, shell, programs):
    keys = ["files/../users/ada", ".", "..", "a b+c%2F?d#e&f\\/é🔑"]
    for key in keys:
        route.delete(key)
    route.put("users/ada", b"untouched")

    check_tour(programs.command(language, "main"), keys, route, shell)

    assert route.get("users/ada") == b"untouched"


@over(["plain-direct"], quick=["plain-direct"])
@each_language
def test_a_write_whose_response_is_lost_is_applied_once(language, route, shell, programs, key):
    with LosesResults(route.endpoints[0]) as lossy:
        shell.variables["KV_ENDPOINTS"] = f"{lossy.endpoint},{route.endpoints[1]}"

        check_tour(programs.command(language, "main"), [key], route, shell)

    assert b"etag:" in lossy.received.lower(), "the first attempt must have been applied"


@over(["tls-direct"])
@each_language
def test_an_invalid_token_is_not_retried(language, shell, programs, key):
    shell.variables["KV_TOKEN"] = "invalid"

    output = shell.run(*programs.command(language, "main"), key, status=1, with_stderr=True)

    assert "status 401" in output


@over(["plain-direct"])
@each_language
def test_a_token_is_not_sent_without_tls(language, route, shell, programs, key):
    shell.variables["KV_TOKEN"] = "secret"

    output = shell.run(*programs.command(language, "main"), key, status=1, with_stderr=True)

    assert "a token needs https://" in output
    assert route.get(key) is None


@over(["plain-direct"])
@each_language
def test_a_value_that_is_no_integer_is_kept(language, route, shell, programs, key):
    route.put(key, b"text")

    output = shell.run(*programs.command(language, "main"), key, status=1, with_stderr=True)

    assert "status 422" in output
    assert route.get(key) == b"text"


@over(["plain-direct"])
@pytest.mark.parametrize("language", ["go", "javascript"])
def test_watches_leave_the_pool_to_calls(language, route, shell, programs, key):
    """Java has no pool to share: only its calls take the semaphore."""
    watches = 70
    with Proxy(route.endpoints[0]) as counting:
        shell.variables["KV_ENDPOINTS"] = counting.endpoint

        with shell.start(*programs.command(language, "watches"), key, str(watches)) as driver:
            driver.wait_for("count 1")
            driver.wait_until(lambda: counting.connections > watches)


@over(["plain-direct"])
@each_language
def test_a_watch_leaves_a_node_that_sends_no_headers(language, route, shell, programs, key):
    with Proxy(route.endpoints[0]) as hung, Proxy(route.endpoints[1]) as healthy:
        hung.is_hung = True
        shell.variables["KV_ENDPOINTS"] = f"{hung.endpoint},{healthy.endpoint}"

        with shell.start(*programs.command(language, "main"), key) as example:
            example.wait_until(lambda: hung.accepted > 0)
            connected_at = time.monotonic()
            example.wait_until(lambda: healthy.accepted > 0)

            # This tells two timers apart: 6 s for an attempt, and 30 s for a stream.
            assert time.monotonic() - connected_at < 25


@over(["plain-direct"])
def test_go_stays_with_its_node_after_a_cancelled_call(route, shell, programs, key):
    with Proxy(route.endpoints[1]) as second:
        shell.variables["KV_ENDPOINTS"] = f"{route.endpoints[0]},{second.endpoint}"

        output = shell.run(*programs.command("go", "cancel"), key)

    assert output.splitlines() == ["cancelled true", "count 1"]
    assert second.accepted == 0
