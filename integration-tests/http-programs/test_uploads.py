"""An abandoned upload leaves the old value."""

from routes import ALL, DIRECT, HTTP2, over

CURL_TIMED_OUT = 28


def check_destroyed_uploads(protocol, route, shell, programs, key):
    keys = [f"{key}/{number}" for number in range(30)]
    for name in keys:
        route.put(name, b"old")

    shell.run(*programs.command("javascript", "destroy"), protocol, *map(route.url, keys))

    assert [name for name in keys if route.get(name) != b"old"] == []


@over(["plain-direct", *HTTP2], quick=DIRECT)
def test_node_destroys_http2_uploads(route, shell, programs, key):
    """Node resets the stream with NO_ERROR, as Envoy does when its client disconnects."""
    check_destroyed_uploads("http2", route, shell, programs, key)


@over(ALL, quick=["plain-nginx", "plain-haproxy-http"])
def test_node_destroys_http1_uploads(route, shell, programs, key):
    check_destroyed_uploads("http1", route, shell, programs, key)


@over(ALL, quick=["tls-direct"])
def test_curl_times_out_during_an_upload(route, shell, key):
    route.put(key, b"old")
    shell.write("value", "x" * 1_000_000)
    upload = [*route.curl, "--upload-file", "value", "--header", "Expect:", route.url(key)]
    upload += ["--limit-rate", "20k", "--max-time", "0.5", "--write-out", "%{size_upload}"]

    # On a busy machine, curl can time out before it has sent anything.
    for _ in range(60):
        sent_bytes = int(shell.run(*upload, status=CURL_TIMED_OUT))
        if sent_bytes > 0:
            break

    assert 0 < sent_bytes < 1_000_000
    assert route.get(key) == b"old"
