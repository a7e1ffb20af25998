"""Batches that have to be sent again."""

from __future__ import annotations

import json
from typing import Any

import pytest
from network import ABSENT, EPOCH, NO_LEADER, SILENT, TAKEN, UNKNOWN, Network

from ringkv import (
    BatchError,
    ConditionFailedError,
    Get,
    Incr,
    OutcomeUnknownError,
    Put,
    RefusedError,
    Result,
)
from ringkv._core.batches import batch
from ringkv._core.wire import Answer


def told(*results: dict[str, Any] | Answer) -> Answer:
    """The answer to a batch; a problem stands for the result of an operation that failed."""
    documents = [
        {"status": it.status, "problem": json.loads(it.body)} if isinstance(it, Answer) else it
        for it in results
    ]
    return Answer(200, EPOCH, json.dumps({"results": documents}).encode())


PUT = {"status": 204, "version": 5}
COUNTED = {"status": 200, "version": 6, "value": "41"}


def test_each_operation_has_its_result() -> None:
    read = {"status": 200, "version": 5, "value": "red", "expires_at_ms": 1000}
    network = Network([told(PUT, COUNTED, read, ABSENT)])
    operations = [Put("colour", "red"), Incr("painted"), Get("colour"), Get("absent")]
    stored, counted, colour, absent = network.run(batch(network.nodes(), operations, False, 5.0))
    assert (stored.version, counted.number) == (5, 41)
    assert colour.value is not None
    assert (colour.value.data, colour.value.expires_at is None) == (b"red", False)
    assert absent == Result()


def test_what_is_open_is_sent_again_and_what_is_known_stays() -> None:
    network = Network([told(PUT, UNKNOWN), told({**PUT, "version": 99}, COUNTED)])
    operations = [Put("colour", "red"), Incr("painted")]
    results = network.run(batch(network.nodes(), operations, False, 5.0))
    assert [result.version for result in results] == [5, 6]
    first, second = network.sent
    assert first.request.headers["Idempotency-Key"] == second.request.headers["Idempotency-Key"]
    assert first.request.body == second.request.body


def test_an_operation_that_may_have_taken_effect_says_so_beside_those_that_did() -> None:
    network = Network([told(PUT, UNKNOWN, TAKEN), SILENT])
    operations = [Put("colour", "red"), Incr("painted"), Put("colour", "blue", if_absent=True)]
    with pytest.raises(BatchError, match="2 of 3") as caught:
        network.run(batch(network.nodes(), operations, False, 5.0))
    stored, counted, refused = caught.value.results
    assert isinstance(stored, Result)
    assert isinstance(counted, OutcomeUnknownError)
    assert isinstance(refused, ConditionFailedError)
    assert network.time <= 5.0


def test_an_atomic_batch_fails_as_a_whole() -> None:
    for refusal, error in ((TAKEN, ConditionFailedError), (ABSENT, RefusedError)):
        network = Network([refusal])
        with pytest.raises(error):
            network.run(batch(network.nodes(), [Incr("{shop}/orders")], True, 5.0))


def test_an_atomic_batch_is_not_repeated_for_a_missing_value() -> None:
    network = Network([told(NO_LEADER, PUT)] * 2)
    with pytest.raises(BatchError, match="do not repeat the batch") as caught:
        network.run(batch(network.nodes(), [Get("job"), Put("job", "taken")], True, 5.0))
    assert caught.value.results[1] == Result(version=5)
    assert len(network.sent) == 1
