"""The caches of Rails and Laravel write keys without a common tag in one command or transaction."""

import json
import subprocess
from pathlib import Path

import redis

from support import HOST


def run(interpreter, script, *arguments):
    command = [interpreter, Path(__file__).with_name(script), *arguments]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stdout + done.stderr
    return json.loads(done.stdout)


def test_rails_write_multi(server, key):
    written, remaining = run("ruby", "rails_cache.rb", server.url(), key)
    assert (written, remaining) == ({"a": 1, "b": 2, "c": 3}, {"c": 3})


def test_laravel_put_many(server, key):
    is_stored, values = run("php", "laravel_cache.php", HOST, str(server.port()), key)
    assert (is_stored, values) == (True, {"a": "one", "b": "two", "c": "three", "d": None})
    with redis.Redis.from_url(server.url()) as client:
        assert 990 < client.ttl(f"{key}:b") <= 1000
