"""What is sent again, to whom, and what is said in the end."""

from __future__ import annotations

import json
from base64 import urlsafe_b64decode
from urllib.parse import unquote_to_bytes

import pytest
from network import (
    ABSENT,
    FORBIDDEN,
    NO_LEADER,
    REFUSED,
    SILENT,
    TAKEN,
    UNKNOWN,
    Network,
    refused,
    stored,
    value,
)

from ringkv import (
    AccessError,
    ConditionFailedError,
    Get,
    Incr,
    OutcomeUnknownError,
    Put,
    QuotaExceededError,
    RefusedError,
    UnavailableError,
)
from ringkv._core.call import call, refusal
from ringkv._core.effects import Send
from ringkv._core.nodes import Node, Nodes
from ringkv._core.requests import key_request, value_in_answer
from ringkv._core.wire import Answer, Problem, as_key, key_target
from ringkv.batch import Operation


def execute(network: Network, operation: Operation, timeout: float = 5.0) -> Answer:
    return network.run(call(network.nodes(), key_request(operation), timeout))


def test_the_next_node_is_asked_at_once_and_stays_in_use() -> None:
    network = Network([REFUSED, value(b"hello", 1)])
    nodes = network.nodes()
    for _ in range(2):
        answer = network.run(call(nodes, key_request(Get("greeting")), 5.0))
    assert network.order == ["n1", "n2", "n2"]
    assert network.time == 0.0
    read = value_in_answer(answer)
    assert read is not None
    assert (read.text, read.version) == ("hello", 1)


def test_a_silent_node_is_left_even_if_there_was_no_time_to_ask_another() -> None:
    network = Network([SILENT, value(b"hello", 1)])
    nodes = network.nodes()
    with pytest.raises(UnavailableError):
        network.run(call(nodes, key_request(Get("greeting")), 0.5))
    network.run(call(nodes, key_request(Get("greeting")), 0.5))
    assert network.order == ["n1", "n2"]


def test_a_write_whose_answer_was_lost_is_sent_again_under_the_same_name() -> None:
    network = Network([SILENT, UNKNOWN, stored(3)])
    assert execute(network, Incr("visits")).version == 3
    names = {sent.request.headers["Idempotency-Key"] for sent in network.sent}
    assert (len(network.sent), len(names)) == (3, 1)


def test_a_write_without_an_answer_is_unknown_once_its_time_is_over_and_not_before() -> None:
    network = Network([SILENT])
    with pytest.raises(OutcomeUnknownError, match="read the key before you write it again"):
        execute(network, Put("cart", "full"))
    assert 4.0 < network.time <= 5.0


def test_a_write_that_no_node_took_is_unavailable() -> None:
    network = Network([NO_LEADER, REFUSED])
    with pytest.raises(UnavailableError, match="no-leader") as caught:
        execute(network, Put("cart", "full"))
    assert caught.value.code == "no-leader"
    assert 4.0 < network.time <= 5.0


def test_a_refusal_does_not_speak_for_an_earlier_attempt_that_was_lost() -> None:
    with pytest.raises(OutcomeUnknownError):
        execute(Network([SILENT, FORBIDDEN]), Put("cart", "full"))
    with pytest.raises(AccessError):
        execute(Network([FORBIDDEN]), Put("cart", "full"))
    with pytest.raises(AccessError):
        execute(Network([SILENT, FORBIDDEN]), Get("cart"))


def test_a_condition_that_fails_speaks_for_all_attempts() -> None:
    with pytest.raises(ConditionFailedError) as caught:
        execute(Network([SILENT, TAKEN]), Put("cart", "full", if_version=6))
    assert caught.value.version == 7


def test_a_rate_limit_is_waited_for_where_it_was_told() -> None:
    limited = refused(429, "rate-limited", "not_applied", "safe")
    network = Network([REFUSED, limited, limited, stored(1)])
    execute(network, Put("cart", "full"))
    assert network.order == ["n1", "n2", "n2", "n2"]
    assert network.time >= 2.0


def test_a_proxy_may_have_passed_a_request_on() -> None:
    with pytest.raises(OutcomeUnknownError):
        execute(Network([Answer(502, {"content-type": "text/html"})]), Put("cart", "full"))
    with pytest.raises(RefusedError, match="check the endpoints"):
        execute(Network([Answer(404, {"content-type": "text/html"})]), Put("cart", "full"))


def test_a_node_times_out_early_enough_for_its_error_to_arrive() -> None:
    network = Network([SILENT, value(b"", 1)])
    execute(network, Get("cart"), timeout=3.0)
    told = [int(sent.request.headers["KV-Timeout-Ms"]) for sent in network.sent]
    assert told == [1350, 1350]


def test_an_absent_key_is_an_answer() -> None:
    assert value_in_answer(execute(Network([ABSENT]), Get("cart"))) is None


def test_every_key_has_a_path_that_nobody_rewrites() -> None:
    keys = [bytes([byte]) for byte in range(256)]
    keys += [b"a/b//c", b"..", b"a/../b", b"%2F", b"{user7}/cart", "grün".encode(), b"\xff" * 4096]
    for key in keys:
        target = key_target(key)
        assert "/../" not in target
        assert "//" not in target
        start, _, rest = target[1:].partition("/")[2].partition("/")
        padded = rest + "=" * (-len(rest) % 4)
        assert key == (unquote_to_bytes(rest) if start == "kv" else urlsafe_b64decode(padded))


@pytest.mark.parametrize("key", ["", "x" * 4097])
def test_a_key_of_an_illegal_length_is_not_sent(key: str) -> None:
    with pytest.raises(ValueError, match="1 to 4096 bytes"):
        as_key(key)


def test_a_client_returns_to_its_node_after_a_probe_and_logs_the_failover_once(
    caplog: pytest.LogCaptureFixture,
) -> None:
    network, probed = Network([REFUSED, value(b"", 1)]), list[Node]()
    nodes = Nodes(["n1", "n2"], lambda: network.time, probed.append)
    for network.time in (0, 1, 10, 11):
        network.run(call(nodes, key_request(Get("cart")), 5.0))
    [node] = probed
    node.recover()
    network.run(call(nodes, key_request(Get("cart")), 5.0))
    assert network.order == ["n1", "n2", "n2", "n2", "n2", "n1"]
    assert caplog.messages == ["failing over from n1: connection refused"]


def test_retries_are_bounded_for_the_whole_client() -> None:
    network = Network([NO_LEADER])
    nodes = network.nodes()
    calls = [call(nodes, key_request(Get("cart")), 5.0) for _ in range(3000)]
    retries = [next(steps) and steps.send(NO_LEADER) for steps in calls]
    assert sum(isinstance(effect, Send) for effect in retries) == 1000


def test_a_write_beyond_a_quota_is_not_retried_and_keeps_its_node() -> None:
    problem = {
        "type": "urn:ringkv:problem:quota-exceeded",
        "status": 429,
        "code": "disk-full",
        "outcome": "not_applied",
        "retry": "safe",
    }
    exceeded = Answer(429, {"kv-ring-epoch": "1"}, json.dumps(problem).encode())
    network = Network([exceeded, value(b"hello", 1)])
    nodes = network.nodes()

    with pytest.raises(QuotaExceededError):
        network.run(call(nodes, key_request(Put("a/1", "v")), 5.0))
    network.run(call(nodes, key_request(Get("a/1")), 5.0))
    assert network.order == ["n1", "n1"]

    with pytest.raises(OutcomeUnknownError):
        execute(Network([SILENT, exceeded]), Put("a/1", "v"))


def test_only_a_hint_that_is_a_command_is_quoted() -> None:
    def message(hint: str) -> str:
        return str(refusal(Problem(503, "closed", "closed", retry="safe", hint=hint)))

    assert message("kvctl read-only off").endswith("later; see `kvctl read-only off`")
    for sentence in ("use the destination; `kvctl reopen` returns", "kvctl init, with these nodes"):
        assert message(sentence).endswith(f"later; {sentence}")
