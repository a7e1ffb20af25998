"""The HTTP layer: both parsers, the encoding of requests, and the reuse of connections."""

from __future__ import annotations

from urllib.parse import quote

import pytest
from cluster import Cluster
from proxy import Proxy

from ringkv import Client
from ringkv._core.wire import Answer, key_target
from ringkv._transport import blocking
from ringkv._transport.parser import H11Parser, HttptoolsParser, Parser

each_parser = pytest.mark.parametrize("kind", [HttptoolsParser, H11Parser])
OK = b"HTTP/1.1 200 OK\r\n"


@each_parser
@pytest.mark.parametrize("step", [1, 1000])
def test_responses_are_parsed_however_they_are_split(kind: type[Parser], step: int) -> None:
    parser, length, chunked = kind(), {"content-length": "2"}, {"transfer-encoding": "chunked"}
    for method, data, answer in [
        ("GET", OK + b"Content-Length: 2\r\n\r\nab", Answer(200, length, b"ab")),
        ("HEAD", OK + b"Content-Length: 2\r\n\r\n", Answer(200, length)),
        ("PUT", b"HTTP/1.1 100 Go\r\nA: b\r\n\r\nHTTP/1.1 204 Done\r\n\r\n", Answer(204)),
        (
            "GET",
            OK + b"Transfer-Encoding: chunked\r\n\r\n1\r\na\r\n0\r\n\r\n",
            Answer(200, chunked, b"a"),
        ),
    ]:
        parser.expect(method)
        for start in range(0, len(data), step):
            assert not parser.is_complete
            parser.feed(data[start : start + step])
        assert (parser.is_complete, parser.is_reusable, parser.answer()) == (True, True, answer)


@each_parser
def test_only_a_response_without_a_length_ends_with_its_connection(kind: type[Parser]) -> None:
    parser = kind()
    parser.feed(b"HTTP/1.0 200 OK\r\n\r\nab")
    parser.feed(b"")
    assert (parser.is_complete, parser.is_reusable, parser.take()) == (True, False, b"ab")
    parser = kind()
    parser.feed(OK + b"Content-Length: 3\r\n\r\nab")
    with pytest.raises(ConnectionError):
        parser.feed(b"")


@each_parser
@pytest.mark.parametrize("data", [b"-ERR unknown\r\n\r\n", OK + b"A: " + b"b" * 200_000], ids=len)
def test_other_protocols_and_endless_headers_are_rejected(kind: type[Parser], data: bytes) -> None:
    with pytest.raises(ConnectionError):
        kind().feed(data)


@each_parser
def test_a_client_reuses_its_connection(
    cluster: Cluster, kind: type[Parser], monkeypatch: pytest.MonkeyPatch
) -> None:
    parsers: list[Parser] = []

    def new_parser() -> Parser:
        parsers.append(kind())
        return parsers[-1]

    monkeypatch.setattr(blocking, "new_parser", new_parser)
    with Proxy(cluster.endpoints[0]) as proxy, Client(proxy.endpoint, timeout=20) as client:
        client.put("http/key", b"v" * 200_000)
        head, value = client.head("http/key"), client.get("http/key")
        assert (head and head.size, value and len(value.data)) == (200_000, 200_000)
        assert len(parsers) == 1


def test_a_version_cannot_add_a_header(client: Client) -> None:
    with pytest.raises(ValueError, match="printable"):
        client.put("http/key", "v", if_version='1"\r\nKV-Route: "direct')  # type: ignore[arg-type]


def test_every_byte_of_a_key_is_escaped_as_the_standard_library_does() -> None:
    for key in (b"a" + bytes([byte]) + b"b" for byte in range(1, 256)):
        assert key_target(key) == "/v1/kv/" + quote(key, safe="")
