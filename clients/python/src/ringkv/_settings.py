"""Endpoints and credentials of a client."""

from __future__ import annotations

import os
import re
import ssl
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import urlsplit

DEFAULT_ENDPOINT = "http://127.0.0.1:7400"


@dataclass(frozen=True)
class Settings:
    """Connection settings. Their `repr` omits secrets."""

    endpoints: tuple[str, ...]
    tls: ssl.SSLContext | None = field(repr=False)
    token: str | None = field(repr=False)
    cluster_id: str | None

    @classmethod
    def of(
        cls,
        endpoints: str | Sequence[str] | None,
        credentials: str | os.PathLike[str] | None,
        ca: str | os.PathLike[str] | None,
        token: str | None,
        cluster_id: str | None,
    ) -> Settings:
        """Reads the credential files and validates the settings."""
        if cluster_id is not None and not re.fullmatch(r"[0-9A-Fa-f-]+(\.[0-9]+)?", cluster_id):
            raise ValueError(f"invalid cluster_id {cluster_id!r}: expected ID or ID.RECOVERIES")
        if credentials is not None:
            folder = Path(credentials)
            ca = folder / "ca.crt" if ca is None else ca
            if token is None and (folder / "admin.token").exists():
                token = (folder / "admin.token").read_text(encoding="utf-8-sig")
            if endpoints is None:
                endpoints = endpoints_in(folder)
        given = endpoints or DEFAULT_ENDPOINT
        texts = given.split(",") if isinstance(given, str) else given
        is_secure = ca is not None
        nodes = tuple(dict.fromkeys(endpoint_of(text, is_secure) for text in texts))
        schemes = {node.split(":")[0] for node in nodes}
        if len(schemes) > 1:
            raise ValueError("endpoints must not mix http:// and https://")
        if schemes == {"http"}:
            if ca is not None or token is not None:
                raise ValueError("`token` and `ca` apply to https:// endpoints only")
            return cls(nodes, None, None, cluster_id)
        return cls(nodes, tls_context(ca), token_of(token), cluster_id)


def endpoint_of(text: str, is_secure: bool) -> str:
    """`scheme://host[:port]` of a node."""
    text = text.strip()
    has_scheme = "://" in text
    if not has_scheme:
        text = f"{'https' if is_secure else 'http'}://{text}"
    url = urlsplit(text)
    has_port = url.port or (has_scheme and url.port is None)
    is_known = url.scheme in ("http", "https") and url.hostname and has_port
    if not is_known or url.path.strip("/") or url.username:
        raise ValueError(f"invalid endpoint {text!r}: expected http[s]://host:port")
    return f"{url.scheme}://{url.netloc}"


def endpoints_in(credentials: Path) -> list[str]:
    """The nodes that credentials were made for; the file has lines of the form `NAME=HOST:PORT,HOST...`."""
    lines = (credentials / "nodes").read_text(encoding="utf-8-sig").split()
    return ["https://" + line.partition("=")[2].partition(",")[0] for line in lines]


def token_of(text: str | None) -> str | None:
    """A token without the end of the line that its file has."""
    if text is None:
        return None
    token = text.removeprefix("\ufeff").strip()
    if not token.startswith("rk_") or not token.isascii() or not token.isprintable():
        raise ValueError("invalid token: expected rk_<id>_<secret>")
    return token


def tls_context(ca: str | os.PathLike[str] | None) -> ssl.SSLContext:
    """Trusts the authority of the cluster alone, or those of this machine if none is given."""
    if ca is None:
        return ssl.create_default_context()
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(cafile=ca)
    return context
