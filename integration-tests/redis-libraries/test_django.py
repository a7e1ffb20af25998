"""Django's own `RedisCache`, and the `django-redis` backend."""

import time

import pytest
from django.conf import settings
from django.core.cache import CacheHandler

from support import flatten, in_threads, wait_until

BUILT_IN = "django.core.cache.backends.redis.RedisCache"
DJANGO_REDIS = "django_redis.cache.RedisCache"

settings.configure()


def open_cache(server, backend, prefix, node=0):
    options = {"BACKEND": backend, "LOCATION": server.url(1, node), "KEY_PREFIX": prefix}
    return CacheHandler({"default": options})["default"]


@pytest.mark.parametrize("backend", [BUILT_IN, DJANGO_REDIS], ids=["built_in", "django_redis"])
class TestCacheApi:
    @pytest.fixture
    def cache(self, server, backend, key):
        return open_cache(server, backend, key)

    def test_many_keys_are_set_read_and_deleted(self, cache):
        values = {f"item{number}": {"number": number} for number in range(20)}
        assert not cache.set_many(values, timeout=100)
        assert cache.get_many([*values, "missing"]) == values
        cache.delete_many(list(values)[1:])
        assert cache.get_many(values) == {"item0": {"number": 0}}

    def test_set_many_applies_the_timeout(self, cache):
        cache.set_many({"a": 1, "b": 2}, timeout=1)
        wait_until(lambda: cache.get_many(["a", "b"]) == {})

    def test_add_does_not_overwrite(self, cache):
        assert cache.add("name", "first")
        assert not cache.add("name", "second")
        assert cache.get("name") == "first"

    def test_incr_needs_an_existing_key(self, cache):
        with pytest.raises(ValueError, match="not found"):
            cache.incr("count")
        cache.set("count", 10)
        assert (cache.incr("count", 5), cache.decr("count"), cache.get("count")) == (15, 14, 14)

    def test_concurrent_increments_are_exact(self, server, backend, cache, key):
        cache.set("count", 0)

        def work(node):
            cache = open_cache(server, backend, key, node)
            return [cache.incr("count") for _ in range(50)]

        assert sorted(flatten(in_threads(4, work))) == list(range(1, 201))
        assert cache.get("count") == 200

    def test_touch_changes_the_timeout(self, cache):
        cache.set_many({"kept": 1, "expiring": 2}, timeout=100)
        assert cache.touch("kept", 1)
        assert cache.touch("kept", None)
        assert cache.touch("expiring", 1)
        assert not cache.touch("missing", 1)
        wait_until(lambda: not cache.has_key("expiring"))
        assert cache.get("kept") == 1

    @pytest.mark.usefixtures("bystander")
    def test_clear_empties_only_its_database(self, cache):
        values = {f"item{number}": number for number in range(20)}
        cache.set_many(values)
        assert cache.get_many(values) == values
        cache.clear()
        assert cache.get_many(values) == {}


class TestDjangoRedisExtensions:
    @pytest.fixture
    def cache(self, server, key):
        return open_cache(server, DJANGO_REDIS, key)

    def test_a_contended_lock_loses_no_update(self, server, cache, key):
        def work(node):
            cache = open_cache(server, DJANGO_REDIS, key, node)
            for _ in range(10):
                with cache.lock("lock", timeout=30, sleep=0.005, blocking_timeout=30):
                    count = cache.get("count", 0)
                    time.sleep(0.001)
                    cache.set("count", count + 1)

        in_threads(4, work)
        assert cache.get("count") == 40

    def test_delete_pattern_deletes_only_matching_keys(self, cache):
        cache.set_many({f"user:{number}": number for number in range(25)} | {"page:1": "kept"})
        assert cache.delete_pattern("user:*") == 25
        assert list(cache.iter_keys("*")) == ["page:1"]

    def test_ttl_follows_expire_and_persist(self, cache):
        cache.set("name", "value", timeout=100)
        assert 90 < cache.ttl("name") <= 100
        assert cache.expire("name", 500)
        assert 490 < cache.ttl("name") <= 500
        assert cache.persist("name")
        assert (cache.ttl("name"), cache.ttl("missing")) == (None, 0)
