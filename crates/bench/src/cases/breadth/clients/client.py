"""Runs the jobs on standard input, one JSON document a line, and prints the CPU time of each."""

import functools
import itertools
import json
import signal
import sys
import time
import types

import ringkv

# The alarm ends an interpreter that hangs.
TIMEOUT_SECONDS = 60


@functools.cache
def connect(library, addresses, redis_port):
    if library == "ringkv":
        return ringkv.Client([f"http://{address}" for address in addresses])

    import redis

    return redis.Redis("127.0.0.1", redis_port)


def with_ringkv(client, job, op, shape):
    call, operation = {
        "get": (client.get, ringkv.Get),
        "put": (lambda key: client.put(key, job.value), lambda key: ringkv.Put(key, job.value)),
        "delete": (client.delete, ringkv.Delete),
        "increment": (client.incr, ringkv.Incr),
        "put_with_ttl": (
            lambda key: client.put(key, job.value, ttl=job.ttl),
            lambda key: ringkv.Put(key, job.value, ttl=job.ttl),
        ),
        "touch": (lambda key: client.touch(key, job.ttl), None),
        "append": (lambda key: client.append(key, job.part), None),
        "head": (client.head, None),
    }[op]

    for keys in job.requests:
        if shape == "single":
            call(keys[0])
            continue

        send = client.txn if shape == "atomic" else client.batch
        results = send([operation(key) for key in keys])
        if op == "get":
            assert all(result.value.data for result in results)


def with_redis(client, job, op, shape):
    call = {
        "get": lambda to, key: to.get(key),
        "put": lambda to, key: to.set(key, job.value),
        "delete": lambda to, key: to.delete(key),
        "increment": lambda to, key: to.incr(key),
        "put_with_ttl": lambda to, key: to.set(key, job.value, ex=job.ttl),
        "touch": lambda to, key: to.expire(key, job.ttl),
        "append": lambda to, key: to.append(key, job.part),
        "head": lambda to, key: to.strlen(key),
    }[op]

    for keys in job.requests:
        if shape == "single":
            call(client, keys[0])
            continue

        pipeline = client.pipeline(transaction=shape == "atomic")
        for key in keys:
            call(pipeline, key)
        pipeline.execute()


def execute(client, job):
    keys = list(itertools.chain(*job.requests))

    def replace(transaction):
        transaction.get_many(keys)
        for key in keys:
            transaction.put(key, job.value)

    match job.work:
        case {"kind": "keys", "arguments": [op, shape]}:
            (with_ringkv if job.library == "ringkv" else with_redis)(client, job, op, shape)
        case {"kind": "transact"}:
            client.transact(replace)
        case {"kind": "lock"}:
            for key in keys:
                with client.lock(key):
                    pass
        case {"kind": "scan", "arguments": options}:
            assert len(list(client.scan(job.prefix, **options))) == len(keys)
        case {"kind": "watch"}:
            with client.watch(job.prefix) as events:
                with_ringkv(client, job, "put", "batch")
                list(itertools.islice(events, len(keys)))
        case _:
            raise ValueError(f"this interface does not offer {job.work}")


for line in sys.stdin:
    job = types.SimpleNamespace(**json.loads(line))
    job.value = job.value.encode()
    signal.alarm(TIMEOUT_SECONDS)

    try:
        client = connect(job.library, tuple(job.addresses), job.redis_port)
        began = time.process_time()
        execute(client, job)
        response = {"cpu_seconds": time.process_time() - began}
    except Exception as error:
        response = {"error": repr(error)[:200]}

    signal.alarm(0)
    print(json.dumps(response), flush=True)
