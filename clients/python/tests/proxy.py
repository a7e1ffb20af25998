"""A link to one node that records its responses, and can lose them."""

from __future__ import annotations

from typing import Self
from urllib.parse import urlsplit

from link import Link, Verdict


class Proxy(Link):
    """Forwards connections to one node, without a delay."""

    def __init__(self, node: str) -> None:
        self.drops_responses = False
        """While set, requests reach the node, and a response breaks its connection."""
        self.is_hung = False
        """While set, responses vanish, and connections stay open."""
        self.received = bytearray()
        """All bytes that the node has sent."""

        port = urlsplit(node).port
        assert port is not None, f"{node} has no port"
        super().__init__([port], delay=0)
        self.endpoint = f"http://127.0.0.1:{self.ports[0]}"

    def filter_response(self, data: bytes) -> Verdict:
        """Records the data, and applies the current fault."""
        self.received += data
        if self.drops_responses:
            return Verdict.CLOSE
        return Verdict.DROP if self.is_hung else Verdict.PASS

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
