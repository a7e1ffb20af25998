"""The calls of the API: what each sends, and how its answer is read."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from typing import Any
from urllib.parse import urlencode
from uuid import uuid4

from ..batch import Append, Key, Operation, Put, Touch, Ttl
from ..values import Value
from .wire import Answer, Request, as_bytes, as_key, bytes_in, key_target, to_base64

# The most that the API gives at a time.
PAGE_KEYS = 1000
BATCH = "/v1/batch"


def parameters(operation: Operation) -> dict[str, Any]:
    """What an operation says beside key and value, under the names of the API."""
    version = getattr(operation, "if_version", None)
    is_for_absent = getattr(operation, "if_absent", False)
    if version is not None and is_for_absent:
        raise ValueError("if_version and if_absent are mutually exclusive")
    content_type = getattr(operation, "content_type", None)
    if content_type is not None and not (content_type.isascii() and content_type.isprintable()):
        raise ValueError(f"{content_type!r} is not a valid media type")
    ttl = getattr(operation, "ttl", None)
    has_ttl = ttl is not None or isinstance(operation, Touch)
    chosen = {
        "by": getattr(operation, "by", None),
        "content_type": content_type and content_type.strip(),
        "if_match": version,
        "if_none_match": "*" if is_for_absent else None,
        "ttl": ttl_text(ttl) if has_ttl else None,
    }
    return {name: value for name, value in chosen.items() if value is not None}


def ttl_text(ttl: Ttl | str | None) -> str:
    """A time to live as the API takes it; `None` for one that does not end."""
    if ttl is None:
        return "none"
    if isinstance(ttl, str):
        return ttl
    seconds = ttl.total_seconds() if isinstance(ttl, timedelta) else ttl
    if seconds < 0.001:
        raise ValueError(f"ttl must be at least 0.001 seconds, not {seconds}")
    return f"{seconds:.3f}"


def value_of(operation: Operation) -> bytes:
    """The bytes that an operation writes."""
    return as_bytes(operation.value) if isinstance(operation, Put | Append) else b""


def name_of(operation: Operation) -> str:
    """What the API calls an operation."""
    return type(operation).__name__.lower()


def key_request(operation: Operation) -> Request:
    """The request for one operation."""
    name, given = name_of(operation), parameters(operation)
    method = {"put": "PUT", "get": "GET", "delete": "DELETE"}.get(name, "POST")
    query = {"op": name} if method == "POST" else {}
    query |= {other: given[other] for other in ("by", "ttl") if other in given}
    headers = {}
    if "if_match" in given:
        headers["If-Match"] = f'"{given["if_match"]}"'
    if "if_none_match" in given:
        headers["If-None-Match"] = "*"
    if "content_type" in given:
        headers["Content-Type"] = given["content_type"]
    target = key_target(as_key(operation.key))
    if query:
        target += "?" + urlencode(query)
    if method == "GET":
        return Request(method, target)
    return write_request(method, target, headers, value_of(operation))


def write_request(method: str, target: str, headers: Mapping[str, str], body: bytes) -> Request:
    """A request that takes effect once, however often it is sent."""
    headers = {**headers, "Idempotency-Key": uuid4().hex}
    return Request(method, target, headers, body, is_write=True, is_wide=target == BATCH)


def document_of(operation: Operation) -> dict[str, Any]:
    """The operation as a part of a batch."""
    document = {"op": name_of(operation), "key_b64": to_base64(as_key(operation.key))}
    if isinstance(operation, Put | Append):
        document["value_b64"] = to_base64(value_of(operation))
    return document | parameters(operation)


def value_in_answer(answer: Answer) -> Value | None:
    """The value that was read; `None` if the key is absent."""
    if answer.status == 404:
        return None
    expires_at = answer.headers.get("kv-expires-at")
    return Value(
        data=answer.body,
        version=answer.version,
        content_type=answer.headers["content-type"],
        expires_at=moment(int(expires_at)) if expires_at else None,
    )


def value_in_document(document: Mapping[str, Any]) -> Value | None:
    """The value of a listed key or of an operation; `None` if it has none."""
    data = bytes_in(document, "value")
    if data is None:
        return None
    expires_at = document.get("expires_at_ms")
    return Value(
        data=data,
        version=document["version"],
        content_type=document.get("content_type") or Value.content_type,
        expires_at=moment(expires_at) if expires_at else None,
    )


def moment(unix_milliseconds: int) -> datetime:
    """A point in time as the API gives it."""
    return datetime.fromtimestamp(unix_milliseconds / 1000, UTC)


@dataclass(frozen=True)
class Listing:
    """Which keys to list."""

    prefix: Key = b""
    after: Key | None = None
    keys_only: bool = False
    by_partition: bool = False

    def request(self) -> Request:
        """Asks for the first page."""
        query: dict[str, Any] = {"limit": PAGE_KEYS, "prefix_b64": to_base64(as_bytes(self.prefix))}
        if self.after is not None:
            query["after_b64"] = to_base64(as_bytes(self.after))
        if self.keys_only:
            query["keys_only"] = "true"
        if self.by_partition:
            query["order"] = "partition"
        return Request("GET", "/v1/kv?" + urlencode(query), is_wide=True)

    def read(self, answer: Answer) -> tuple[list[Listed], Listing | None]:
        """The keys of a page, and what is left to list."""
        page = json.loads(answer.body)
        keys = [Listed.of(item) for item in page["items"]]
        after = bytes_in(page, "next")
        return keys, None if after is None else replace(self, after=after)


@dataclass(frozen=True)
class Listed:
    """A key on a page. The value is there unless only keys were asked for."""

    key: bytes
    version: int
    value: Value | None

    @classmethod
    def of(cls, item: Mapping[str, Any]) -> Listed:
        """Reads an item of a page."""
        return cls(bytes_in(item, "key") or b"", item["version"], value_in_document(item))
