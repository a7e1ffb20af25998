"""The health of a client's nodes, and the choice among them.

A client ranks its nodes at random, and uses the first node that has not failed. So the clients of a failed node spread
over all others, and come back once a probe succeeds.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from .contention import Contention
from .retries import RANDOM, RetryBudget, jittered
from .timeline import Timeline

logger = logging.getLogger("ringkv")
logger.addHandler(logging.NullHandler())

# New calls avoid a node or a stream that has left calls unanswered for this long.
SILENCE_SECONDS = 1.0
# The longest pause between two probes of a failed node, and the shortest between two warnings about it.
PROBE_SECONDS = 8.0
# An extended attempt has its node probed at this interval.
READINESS_SECONDS = 0.4
# Attempts are extended for this long after a sign of overload. That spans two renewals of a default lock.
OVERLOAD_SECONDS = 15.0


@dataclass(slots=True, kw_only=True)
class Activity:
    """The traffic of one node or one connection."""

    progressed_at: float = -math.inf
    newest_answered: float = -math.inf
    """When the newest request that has a response was sent."""
    unanswered_since: float = math.inf
    """When the first call since the last progress began. A cancelled call counts too."""

    def record_call(self, time: float) -> None:
        """Records that a call waits for a response from this time on."""
        if time < self.unanswered_since:
            self.unanswered_since = time


@dataclass(slots=True)
class Node(Activity):
    """What a client knows about one endpoint."""

    address: str
    transfers: dict[object, int] = field(default_factory=dict)
    """The size of each large transfer in progress."""
    takes_raw_values: bool = False
    """Whether the node has responded with raw values, and not failed a request with raw values since."""
    has_failed: bool = False
    failed_at: float = -math.inf
    was_silent: bool = False
    """Whether the node has failed without a response, and has sent none since."""
    probe_at: float = 0.0
    ready_at: float = -math.inf
    """When the node last passed a probe for an extended attempt."""
    readiness_check_at: float = -math.inf
    """The earliest time for the next such probe."""
    warned_at: float = -math.inf
    peer: object = None
    """The socket address of the newest connection."""
    silent_peers: dict[object, float] = field(default_factory=dict)
    """When each socket address was last found silent."""

    def rank_peers(self, peers: list[object], now: float) -> dict[object, float]:
        """Returns the sort key of each address of the node's name. A hung node still accepts connections."""
        ranks = {it: self.silent_peers.get(it, -math.inf) for it in peers}
        if self.was_silent and now - max(ranks.values()) >= SILENCE_SECONDS:
            ranks[self.peer] = now
        self.silent_peers = ranks
        return ranks

    def confirm_readiness(self, now: float) -> None:
        """Records that a probe for an extended attempt has succeeded."""
        self.ready_at = now
        self.readiness_check_at = now + READINESS_SECONDS / 2
        self.unanswered_since = math.inf

    def recover(self) -> None:
        """Records that a probe has succeeded."""
        self.has_failed, self.was_silent, self.unanswered_since = False, False, math.inf
        logger.info("%s is ready again", self.address)


class Nodes:
    """The nodes of one client. Threads share it without a lock, because a race only affects a choice."""

    def __init__(
        self,
        addresses: Sequence[str],
        clock: Callable[[], float],
        start_probe: Callable[[Node], object] = lambda _: None,
        start_readiness_check: Callable[[Node], object] = lambda _: None,
    ) -> None:
        self.clock = clock
        self.by_address = {address: Node(address) for address in addresses}
        self.retries = RetryBudget()
        self.locks = Contention()
        self.timeline = Timeline()
        self.overloaded_until = -math.inf
        self._start_probe = start_probe
        self._start_readiness_check = start_readiness_check
        self.use(*self.by_address)

    def __len__(self) -> int:
        return len(self._ranked)

    def use(self, *addresses: str) -> None:
        """Ranks these nodes first, in this order."""
        self._ranked = [self.by_address[it] for it in dict.fromkeys((*addresses, *self.by_address))]

    def shuffle(self) -> None:
        """Ranks the nodes at random. A forked process calls this again, so that workers spread out."""
        self.use(*RANDOM.sample(list(self.by_address), len(self)))

    def choose(self, tried: set[str], now: float) -> Node:
        """Returns the best node that a call has not tried."""
        for node in self._ranked:
            # A node cannot respond before an upload has arrived.
            if now - node.unanswered_since >= SILENCE_SECONDS * (2 if node.transfers else 1):
                self.leave(node, "no response", is_silent=True)
            if not node.has_failed:
                if node.address not in tried:
                    break
            elif now >= node.probe_at:
                node.probe_at = now + jittered(PROBE_SECONDS)
                self._start_probe(node)
        else:
            untried = (it for it in self._ranked if it.address not in tried)
            node = min(untried, key=lambda it: (it.was_silent, it.failed_at))
        return node

    def note_overload(self) -> None:
        """Extends the attempts that begin soon. That applies to all nodes, because they forward to the same leaders."""
        self.overloaded_until = self.clock() + OVERLOAD_SECONDS

    def check_readiness(self, node: Node) -> None:
        """Probes a node for which extended attempts wait. They share one probe."""
        now = self.clock()
        if now >= node.readiness_check_at:
            node.readiness_check_at = now + SILENCE_SECONDS
            self._start_readiness_check(node)

    def leave(self, node: Node, reason: str, *, is_silent: bool) -> None:
        """Makes later calls avoid a node."""
        now = self.clock()
        if not node.has_failed and now - node.warned_at >= PROBE_SECONDS:
            node.warned_at = now
            action = "failing over from" if len(self) > 1 else "retrying"
            logger.warning(
                "%s %s: %s", action, node.address, reason.removeprefix(f"{node.address}: ")
            )
        node.has_failed, node.was_silent, node.failed_at = True, is_silent, now
        node.unanswered_since, node.probe_at = math.inf, now + jittered(PROBE_SECONDS)
