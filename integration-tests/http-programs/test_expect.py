"""`Expect: 100-continue` never hangs. Over HTTP/2, a node sends no interim response."""

import pytest

from routes import ALL, HTTP2, PLAIN, over
from shell import build_tool


def waiting_client(language, programs, url):
    """A command that sends its body only after `100 Continue`."""
    wait = ["1h"] if language == "go" else []
    return [*programs.command(language, "expect"), url, *wait]


@over([*ALL, "tls-haproxy-tcp"], quick=ALL)
def test_curl_sends_its_body_after_a_short_wait(route, shell, key):
    expect = ["--header", "Expect: 100-continue", "--expect100-timeout", "0.05"]

    shell.run(*route.curl, *expect, "--fail", "--request", "PUT", "--data", "value", route.url(key))

    assert route.get(key) == b"value"


@over(HTTP2)
def test_go_sends_its_body_after_a_short_wait(route, shell, programs, key):
    assert shell.run(*programs.command("go", "expect"), route.url(key), "50ms") == "HTTP/2 204\n"
    assert route.get(key) == b"value"


@over(HTTP2)
def test_go_gets_417_if_it_keeps_waiting(route, shell, programs, key):
    assert shell.run(*waiting_client("go", programs, route.url(key))) == "HTTP/2 417\n"
    assert route.get(key) is None


@over(HTTP2)
def test_java_21_gets_417(route, shell, programs, key):
    _, *arguments = waiting_client("java", programs, route.url(key))

    assert shell.run(build_tool("java"), *arguments) == "HTTP/2 417\n"
    assert route.get(key) is None


@over(HTTP2, quick=["tls-direct"])
def test_the_system_java_stops_waiting(route, shell, programs, key):
    result = shell.run(*waiting_client("java", programs, route.url(key)))

    # Java 17.0.15 does not report the 417. Its call fails when the node closes the connection.
    assert result == "HTTP/2 417\n" or "GOAWAY received" in result
    assert route.get(key) is None


@over([*PLAIN, "tls-nginx"])
@pytest.mark.parametrize("language", ["go", "java"])
def test_a_waiting_client_continues_over_http1(language, route, shell, programs, key):
    assert shell.run(*waiting_client(language, programs, route.url(key))) == "HTTP/1 204\n"
    assert route.get(key) == b"value"
