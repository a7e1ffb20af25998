"""The bodies of batches, transactions and scans.

Base64 and JSON strings take ten times the CPU time of a copy, so large values follow the document as raw bytes. Nodes
before 0.7.0 have only JSON. The client therefore sends raw values only to a node that has responded in that format.
"""

from __future__ import annotations

import functools
import json
import struct
from typing import Any

from .idempotency import Idempotency
from .wire import RAW_VALUES, Answer, Request, to_base64

LENGTH = struct.Struct(">I")
# A raw value begins with the index of its item, and its length.
PREFIX = struct.Struct(">II")
# A shorter value stays in the document.
RAW_BYTES_MIN = 128

ACCEPT = {"Accept": f"{RAW_VALUES}, application/json"}
JSON_HEADERS = ACCEPT | {"Content-Type": "application/json"}
RAW_HEADERS = ACCEPT | {"Content-Type": RAW_VALUES}


def post(target: str, document: dict[str, Any], idempotency: Idempotency | None) -> Request:
    """Returns the request for a document whose `ops` have their `value` as bytes. It modifies the document."""
    operations, raw = document["ops"], dict[int, bytes]()
    for index, operation in enumerate(operations):
        if (value := operation.pop("value", None)) is None:
            continue
        if len(value) >= RAW_BYTES_MIN:
            raw[index] = value
        else:
            operation["value_b64"] = to_base64(value)

    @functools.cache
    def as_json() -> Request:
        for index, value in raw.items():
            operations[index]["value_b64"] = to_base64(value)
        body = json.dumps(document).encode()
        return Request("POST", target, JSON_HEADERS, body, idempotency, is_wide=True)

    if not raw:
        return as_json()
    text = json.dumps(document).encode()
    parts = [LENGTH.pack(len(text)), text]
    for index, value in raw.items():
        parts += (PREFIX.pack(index, len(value)), value)
    body = b"".join(parts)
    return Request("POST", target, RAW_HEADERS, body, idempotency, is_wide=True, as_json=as_json)


def document_in(answer: Answer, items: str) -> Any:
    """Consumes a response. A raw value becomes the `value` of its item in the list `items`, as bytes."""
    if answer.headers.get("content-type") != RAW_VALUES:
        return json.loads(answer.body)

    body = Reader(answer.pieces or [answer.body])
    document = json.loads(body.read(*LENGTH.unpack(body.read(LENGTH.size))))
    listed = document[items]
    while body.left:
        index, length = PREFIX.unpack(body.read(PREFIX.size))
        listed[index]["value"] = body.read(length)
    return document


class Reader:
    """Reads a body that has arrived in pieces, and removes them from their list.

    Later values then reuse the memory of earlier pieces. New memory costs more in page faults than the copy does.
    """

    def __init__(self, pieces: list[bytes]) -> None:
        self.left = sum(map(len, pieces))
        pieces.reverse()
        self._pieces = pieces
        self._piece = b""
        self._offset = 0

    def read(self, size: int) -> bytes:
        """Returns the next bytes."""
        if size > self.left:
            raise ValueError("the response ends within a value")
        self.left -= size

        start, end = self._offset, self._offset + size
        if end <= len(self._piece):
            self._offset = end
            return self._piece[start:end]

        parts = []
        while end > len(self._piece):
            parts.append(memoryview(self._piece)[start:])
            start, end = 0, end - len(self._piece)
            self._piece = self._pieces.pop()
        parts.append(memoryview(self._piece)[:end])
        self._offset = end
        return b"".join(parts)
