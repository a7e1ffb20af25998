"""requests-cache's Redis backend, in front of a loopback HTTP server."""

import itertools
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
import redis
from requests_cache import CachedSession, RedisCache

from support import HOST, wait_until


@pytest.fixture
def origin():
    """The URL of a server that responds with the number of the request, and redirects /old to /new."""
    numbers = itertools.count(1)

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            if self.path == "/old":
                self.send_response(302)
                self.send_header("Location", "/new")
                self.end_headers()
            else:
                self.send_response(200)
                self.end_headers()
                self.wfile.write(b"%d" % next(numbers))

        def log_message(self, *_):
            pass

    with HTTPServer((HOST, 0), Handler) as http:
        thread = threading.Thread(target=http.serve_forever, args=[0.01])
        thread.start()
        yield f"http://{HOST}:{http.server_port}"
        http.shutdown()
        thread.join()


@pytest.fixture
def session(server, key):
    backend = RedisCache(key, connection=redis.Redis.from_url(server.url()))
    with CachedSession(backend=backend, expire_after=100) as session:
        # Ignore proxy settings, so that requests stay on loopback.
        session.trust_env = False
        yield session


def test_a_repeated_request_is_served_from_the_cache(session, origin):
    responses = [session.get(f"{origin}/{path}") for path in "abab"]
    assert [response.text for response in responses] == ["1", "2", "1", "2"]
    assert [response.from_cache for response in responses] == [False, False, True, True]
    assert session.cache.urls() == [f"{origin}/a", f"{origin}/b"]


def test_a_redirect_is_cached(session, origin):
    assert [session.get(f"{origin}/{path}").text for path in ("old", "old", "new")] == ["1"] * 3
    assert len(session.cache.redirects) == 1


def test_an_expired_response_is_fetched_again(session, origin):
    assert session.get(origin, expire_after=1).text == "1"
    wait_until(lambda: session.get(origin).text == "2")


def test_delete_and_clear_remove_responses(session, origin):
    for path in ("a", "b", "old"):
        session.get(f"{origin}/{path}")
    session.cache.delete(urls=[f"{origin}/a"])
    assert [session.get(f"{origin}/{path}").text for path in "ab"] == ["4", "2"]
    session.cache.clear()
    assert (len(session.cache.responses), len(session.cache.redirects)) == (0, 0)
    assert session.get(f"{origin}/b").text == "5"
