"""Flask-Caching's `RedisCache`."""

import itertools

import pytest
from flask import Flask
from flask_caching import Cache


@pytest.fixture
def app():
    app = Flask(__name__)
    with app.app_context():
        yield app


def open_cache(app, server, prefix):
    config = {
        "CACHE_TYPE": "RedisCache",
        "CACHE_REDIS_URL": server.url(2),
        "CACHE_KEY_PREFIX": prefix,
    }
    return Cache(app, config=config)


@pytest.fixture
def cache(app, server, key):
    return open_cache(app, server, key)


def test_a_cached_view_runs_once(app, cache):
    calls = itertools.count(1)

    @app.route("/")
    @cache.cached(timeout=100)
    def index():
        return f"call {next(calls)}"

    assert [app.test_client().get("/").text for _ in range(3)] == ["call 1"] * 3


def test_a_memoized_function_runs_again_after_invalidation(cache):
    calls = []

    @cache.memoize(timeout=100)
    def square(number):
        calls.append(number)
        return number * number

    assert [square(2), square(3), square(2)] == [4, 9, 4]
    cache.delete_memoized(square)
    assert square(2) == 4
    assert calls == [2, 3, 2]


def test_many_keys_are_set_read_and_deleted(cache):
    assert cache.set_many({"a": 1, "b": [2], "c": "3"}) == ["a", "b", "c"]
    assert not cache.add("a", 9)
    assert cache.add("d", 4)
    cache.delete_many("b", "c")
    assert cache.get_many("a", "b", "c", "d") == [1, None, None, 4]


def test_counters_are_incremented(cache):
    assert (cache.cache.inc("count", 5), cache.cache.dec("count"), cache.get("count")) == (5, 4, 4)


def test_clear_deletes_only_keys_with_the_prefix(app, server, cache, key):
    other = open_cache(app, server, f"other{key}")
    other.set("a", "kept")
    cache.set_many({"a": 1, "b": 2})
    assert cache.clear()
    assert (cache.get_many("a", "b"), other.get("a")) == ([None, None], "kept")


@pytest.mark.usefixtures("bystander")
def test_clear_without_a_prefix_empties_only_its_database(app, server):
    cache = open_cache(app, server, "")
    cache.set_many({"a": 1, "b": 2})
    assert cache.clear()
    assert cache.get_many("a", "b") == [None, None]
