"""throttled-py's rate limiters. The sliding window's script uses two keys without a common tag."""

import pytest
from throttled import RateLimiterType, RedisStore, Throttled, per_day

from support import in_threads


@pytest.mark.parametrize("algorithm", [it.value for it in RateLimiterType])
def test_exactly_5_of_20_concurrent_hits_are_allowed(server, key, algorithm):
    def work(node):
        store = RedisStore(server=server.url(node=node))
        throttle = Throttled(using=algorithm, quota=per_day(5), store=store)
        return sum(not throttle.limit(key).limited for _ in range(5))

    assert sum(in_threads(4, work)) == 5
