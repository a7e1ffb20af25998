"""`limits`, the rate limiter behind Flask-Limiter and SlowAPI."""

import pytest
from limits import parse
from limits.storage import storage_from_string
from limits.strategies import FixedWindowRateLimiter, SlidingWindowCounterRateLimiter

from support import in_threads, wait_until

FIVE_PER_HOUR = parse("5/hour")


@pytest.fixture(
    params=[FixedWindowRateLimiter, SlidingWindowCounterRateLimiter], ids=["fixed", "sliding"]
)
def open_limiter(server, request):
    return lambda node=0: request.param(storage_from_string(server.url(node=node)))


def test_the_first_5_of_20_hits_are_allowed(open_limiter, key):
    limiter = open_limiter()
    assert limiter.get_window_stats(FIVE_PER_HOUR, key).remaining == 5
    assert [limiter.hit(FIVE_PER_HOUR, key) for _ in range(20)] == [True] * 5 + [False] * 15
    assert limiter.get_window_stats(FIVE_PER_HOUR, key).remaining == 0
    limiter.clear(FIVE_PER_HOUR, key)
    assert limiter.hit(FIVE_PER_HOUR, key)


def test_exactly_5_of_20_concurrent_hits_are_allowed(open_limiter, key):
    def work(node):
        limiter = open_limiter(node)
        return sum(limiter.hit(FIVE_PER_HOUR, key) for _ in range(5))

    assert sum(in_threads(4, work)) == 5


def test_hits_are_allowed_again_in_the_next_window(open_limiter, key):
    # The sliding window's script renames its counter when a window ends.
    limiter, limit = open_limiter(), parse("5/2 seconds")
    assert limiter.hit(limit, key, cost=5)
    assert not limiter.hit(limit, key)
    wait_until(lambda: limiter.hit(limit, key))
