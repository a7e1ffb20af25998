"""What a watch tells when its stream breaks."""

from __future__ import annotations

import json
import math
from typing import Any

import pytest
from network import EPOCH, FORBIDDEN, REFUSED, Network, refused

from ringkv import AccessError, Event, UnavailableError
from ringkv._core.effects import Listen, Stream
from ringkv._core.watching import Watcher
from ringkv._core.wire import Answer

STREAM, END = Stream(None), b""


def event(kind: str, **data: Any) -> bytes:
    text = json.dumps(data, ensure_ascii=False)
    return f"id: x\nevent: {kind}\ndata: {text}\n\n".encode()


def put(key: str, version: int) -> bytes:
    return event("put", key=key, partition=1, version=version)


def watcher(network: Network, token: str | None = None) -> Watcher:
    return Watcher(network.nodes(), "", False, 5.0, token)


def tokens(network: Network) -> list[bytes]:
    return [effect.request.body for effect in network.asked if isinstance(effect, Listen)]


def test_a_watch_continues_on_another_node_without_a_gap_or_a_repetition() -> None:
    first = event("progress", token="t1") + put("a", 1) + put("b", 2)[:9]
    second = put("a", 1) + put("b", 2) + event("progress", token="t2") + put("\u2028\x85", 3)
    network = Network([STREAM, first, END, REFUSED, STREAM, second])
    watch = watcher(network)
    events = [network.run(watch.next()) for _ in range(3)]
    assert [it and it.key for it in events] == [b"a", b"b", "\u2028\x85".encode()]
    assert tokens(network) == [b"", b"t1", b"t1"]


def test_a_watch_resumes_with_the_anchor_of_the_last_event_since_the_token() -> None:
    anchored = event("put", key="a", partition=1, version=1, anchor="x")
    first = event("progress", token="t1") + anchored
    second = event("progress", token="t2")
    network = Network([STREAM, first, END, STREAM, second, END, STREAM, put("b", 2)])
    watch = watcher(network)
    events = [network.run(watch.next()) for _ in range(2)]
    assert [it and it.key for it in events] == [b"a", b"b"]
    assert tokens(network) == [b"", b"t1.x", b"t2"]


def test_the_token_covers_what_was_told_before_the_current_event() -> None:
    network = Network(
        [
            STREAM,
            event("progress", token="t1") + put("a", 1),
            event("progress", token="t2") + put("b", 2),
        ]
    )
    watch = watcher(network)
    network.run(watch.next())
    assert watch.token == "t1"
    network.run(watch.next())
    assert watch.token == "t2"


def test_after_lost_changes_the_keys_that_exist_follow() -> None:
    too_old = refused(410, "token-too-old", "not_applied", "no", token="t5")
    page = Answer(200, EPOCH, json.dumps({"items": [{"key": "a", "version": 4}]}).encode())
    network = Network([too_old, page, STREAM, put("b", 6)])
    watch = watcher(network, "t1")
    events = [network.run(watch.next()) for _ in range(3)]
    assert events == [Event("restart", b"", 0), Event("have", b"a", 4), Event("put", b"b", 6)]
    assert tokens(network) == [b"t1", b"t5"]


def test_events_report_rollbacks_and_unavailable_partitions() -> None:
    lost = refused(410, "token-too-old", "not_applied", "no", token="t5", rolled_back=True)
    lagging = event("progress", token="t6", behind=[2, 3], unavailable=[3])
    read_only = event("read-only", key="", partition=2, version=9)
    network = Network([lost, Answer(200, EPOCH, b'{"items": []}'), STREAM, lagging + read_only])
    watch = watcher(network, "t1")
    restart, last = (network.run(watch.next()) for _ in range(2))
    assert restart is not None
    assert last is not None
    assert (restart.rolled_back, last.kind, last.partition) == (True, "read-only", 2)
    assert (watch.behind, watch.unavailable) == ((2, 3), (3,))


def test_a_watch_that_cannot_begin_fails_and_one_that_has_begun_waits() -> None:
    for reply, error in ((REFUSED, UnavailableError), (FORBIDDEN, AccessError)):
        network = Network([reply])
        with pytest.raises(error):
            network.run(watcher(network).start())
    outage = [REFUSED] * 300
    network = Network([STREAM, event("progress", token="t1"), END, *outage, STREAM, put("a", 1)])
    assert network.run(watcher(network).next()) == Event("put", b"a", 1)
    assert network.time > 60.0


def test_a_watch_asks_for_the_cluster_that_responded_first() -> None:
    first = Stream(None, {"kv-cluster": "c1.0"})
    network = Network([first, event("progress", token="t1"), END, STREAM, put("a", 1)])
    network.run(watcher(network).next())
    listens = [effect for effect in network.asked if isinstance(effect, Listen)]
    assert [it.request.headers.get("KV-Cluster") for it in listens] == [None, "c1"]


def progress(token: str, elapsed_ms: int, age_ms: int, behind: tuple[int, ...] = ()) -> bytes:
    return event("progress", token=token, elapsed_ms=elapsed_ms, age_ms=age_ms, behind=behind)


def test_the_age_counts_from_the_confirmation_and_not_from_the_arrival() -> None:
    buffered = progress("t2", 1000, 400, (3,)) + put("a", 1) + progress("t3", 59_000, 0)
    network = Network([STREAM, progress("t1", 0, 300), buffered])
    watch = watcher(network)
    assert (watch.age, watch.is_connected) == (math.inf, False)
    network.run(watch.start())
    assert (round(watch.age, 1), watch.is_connected) == (0.3, True)
    network.time += 60
    network.run(watch.next())
    assert (round(watch.age, 1), watch.behind) == (59.4, (3,))


def test_the_age_grows_through_an_outage_and_has_no_bound_without_a_confirmation() -> None:
    seen = []

    def refuse(_request: object) -> Any:
        seen.append((watch.age, watch.is_connected))
        return REFUSED

    network = Network([STREAM, progress("t1", 0, 0), END, *[refuse] * 60, STREAM, put("a", 1)])
    watch = watcher(network)
    network.run(watch.next())
    assert seen[-1][0] > 10
    assert not any(connected for _, connected in seen)

    network = Network([STREAM, event("progress", token="t1")])
    watch = watcher(network)
    network.run(watch.start())
    assert watch.age == math.inf


def test_progress_without_a_token_renews_the_age_and_keeps_the_token() -> None:
    brief = event("progress", elapsed_ms=0, age_ms=100, behind=[])
    network = Network([STREAM, progress("t1", 0, 900), brief + put("a", 1)])
    watch = watcher(network)
    network.run(watch.next())
    assert (round(watch.age, 1), watch.token) == (0.1, "t1")
