"""Extended attempts, for a cluster that is overloaded.

An ordinary attempt announces a short timeout, so that a node without a leader reports that in time for a failover. An
overloaded node sheds such requests first, because its queue is as long as the timeouts of other clients allow. An
extended attempt announces the call's remaining time instead. It outlasts the usual silence only while its node passes
readiness probes, so a hung node is left just as soon.
"""

from __future__ import annotations

from dataclasses import dataclass

from .nodes import READINESS_SECONDS, Node, Nodes

# A node's default `request_timeout`, and the margins for its response.
EXTENDED_SECONDS = 5.5
EXTENDED_SECONDS_MAX = 30.0
# A node lets a request queue for about this share of its timeout.
QUEUE_SHARE = 0.25
# One failed node can explain one 504 of a call. This many show that the cluster is slow.
TIMEOUTS_FOR_OVERLOAD = 2


@dataclass(slots=True)
class Extension:
    """Lets an attempt wait for a node that is silent but ready."""

    nodes: Nodes
    node: Node
    ends_at: float

    def due(self, silence: float) -> float:
        """Returns until when the probes so far justify waiting."""
        return min(self.node.ready_at + silence, self.ends_at)

    def probe(self) -> float:
        """Starts a probe if one is due. Returns when to call this again."""
        self.nodes.check_readiness(self.node)
        return self.nodes.clock() + READINESS_SECONDS


def extended_seconds(left: float) -> float:
    """Returns the length of an extended attempt. A long call keeps time for a retry on another connection."""
    return min(left, max(EXTENDED_SECONDS, left / 2), EXTENDED_SECONDS_MAX)
