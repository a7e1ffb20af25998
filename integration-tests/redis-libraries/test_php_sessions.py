"""PHP sessions, stored and locked by phpredis."""

import json
import subprocess
from pathlib import Path

import redis

from support import HOST, flatten, in_threads


def increment(server, session, requests, *arguments, node=0):
    settings = {
        "session.save_handler": "redis",
        "session.save_path": f"tcp://{HOST}:{server.port(node)}",
        "session.gc_maxlifetime": 1000,
        "redis.session.locking_enabled": 1,
        "redis.session.lock_expire": 30,
        "redis.session.lock_retries": -1,
        "redis.session.lock_wait_time": 5000,
    }
    command = ["php", *(f"-d{name}={value}" for name, value in settings.items())]
    command += [Path(__file__).with_name("session.php"), session, str(requests), *arguments]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stderr) == (0, ""), done.stdout
    return json.loads(done.stdout)


def test_concurrent_requests_lose_no_update(server, key):
    counts = in_threads(4, lambda node: increment(server, key, 15, node=node))
    assert sorted(flatten(counts)) == list(range(1, 61))
    with redis.Redis.from_url(server.url()) as client:
        assert client.get(f"PHPREDIS_SESSION:{key}") == b"count|i:60;"
        assert 990 < client.ttl(f"PHPREDIS_SESSION:{key}") <= 1000
        assert client.exists(f"PHPREDIS_SESSION:{key}_LOCK") == 0


def test_a_destroyed_session_starts_empty(server, key):
    assert increment(server, key, 2) == [1, 2]
    assert increment(server, key, 1, "destroy") == [3]
    assert increment(server, key, 1) == [1]
