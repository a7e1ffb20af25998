"""The programs in clients/examples."""

import json

import pytest

from languages import LANGUAGES
from proxy import Proxy
from routes import ALL, over

pytestmark = pytest.mark.parametrize("language", LANGUAGES)

TOUR = ["count: 1", "value: 1", "swapped: true", "swapped again: false"]


def check_tour(command, keys, route, shell):
    lines = shell.run(*command, *keys).splitlines()

    events = [line for line in lines if line.startswith("event: ")]
    assert [line for line in lines if line not in events] == TOUR * len(keys)

    for key, event in zip(keys, events, strict=True):
        change = json.loads(event.split(" ", 2)[2])
        assert change["key"].startswith(key)
        assert route.get(key) == b"10"


@over(ALL, quick=["tls-direct"])
def test_any_key_is_safe(language, route, shell, programs):
    keys = ["files/../users/ada", ".", "..", "a b+c%2F?d#e&f\\/é🔑"]
    for key in keys:
        route.delete(key)
    route.put("users/ada", b"untouched")

    check_tour(programs.command(language, "main"), keys, route, shell)

    assert route.get("users/ada") == b"untouched"


@over(["plain-direct"], quick=["plain-direct"])
def test_a_write_whose_response_is_lost_is_applied_once(language, route, shell, programs, key):
    with Proxy(route.endpoints[0]) as lossy:
        lossy.drops_responses = True
        shell.variables["KV_ENDPOINTS"] = f"{lossy.endpoint},{route.endpoints[1]}"

        check_tour(programs.command(language, "main"), [key], route, shell)

    assert b"etag:" in lossy.received.lower(), "the first attempt must have been applied"


@over(["tls-direct"])
def test_an_invalid_token_is_not_retried(language, shell, programs, key):
    shell.variables["KV_TOKEN"] = "invalid"

    output = shell.run(*programs.command(language, "main"), key, status=1, with_stderr=True)

    assert "status 401" in output
