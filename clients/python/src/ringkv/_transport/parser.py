"""Parses HTTP/1 responses: with httptools, or with the slower h11 where httptools has no wheels."""

from __future__ import annotations

from abc import ABC, abstractmethod
from importlib import import_module
from importlib.util import find_spec

from .._core.wire import RAW_VALUES, Answer

HEAD_BYTES_MAX = 100 << 10
# Most responses have these, and the client never reads them.
UNUSED_HEADERS = {b"content-security-policy", b"date", b"kv-served-by", b"x-content-type-options"}


class Parser(ABC):
    """Parses the responses of one connection. Invalid input raises `ConnectionError`."""

    def __init__(self) -> None:
        self.pieces: list[bytes] = []
        """The part of the body that has not been taken."""
        self.expect("GET")

    def expect(self, method: str) -> None:
        """Prepares for the response to a request."""
        self.status = 0
        """0 until the headers are complete."""
        self.headers: dict[str, str] = {}
        self.is_complete = False
        self.is_reusable = False
        """Whether the connection can take another request."""
        self._method = method
        self._head_bytes = 0

    def feed(self, data: bytes) -> None:
        """Parses received bytes. No bytes mean that the connection has closed."""
        if self.is_complete:
            self.is_reusable = False
        elif data:
            self._parse(data)
            if not self.status:
                self._head_bytes += len(data)
                if self._head_bytes > HEAD_BYTES_MAX:
                    raise ConnectionError("the response's headers are too large")
        elif self.status and self.headers.keys().isdisjoint(
            ("content-length", "transfer-encoding")
        ):
            self.is_complete = True
        else:
            raise ConnectionError("the connection was closed without a complete response")

    def take(self) -> bytes:
        """Returns the part of the body that has arrived since the last call."""
        body = b"".join(self.pieces)
        self.pieces.clear()
        return body

    def answer(self) -> Answer:
        """Returns the complete response."""
        if self.is_document_with_values():
            pieces = self.pieces.copy()
            self.pieces.clear()
            return Answer(self.status, self.headers, pieces=pieces)
        return Answer(self.status, self.headers, self.take())

    def is_document_with_values(self) -> bool:
        """Whether the body has raw values. A single key's value, which has an `ETag`, can have any media type."""
        return self.headers.get("content-type") == RAW_VALUES and "etag" not in self.headers

    @abstractmethod
    def _parse(self, data: bytes) -> None: ...


class HttptoolsParser(Parser):
    """Uses llhttp, which calls the `on_...` methods."""

    def __init__(self) -> None:
        import httptools

        super().__init__()
        self.on_body = self.pieces.append
        self._httptools = httptools
        self._parser = httptools.HttpResponseParser(self)

    def _parse(self, data: bytes) -> None:
        try:
            self._parser.feed_data(data)
        except self._httptools.HttpParserCallbackError as error:
            # Signal handlers run inside the callbacks, so this may be a `KeyboardInterrupt`.
            raise error.__context__ or ConnectionError("invalid HTTP response") from None
        except (self._httptools.HttpParserError, self._httptools.HttpParserUpgrade) as error:
            raise ConnectionError(f"invalid HTTP response: {error}") from None
        if self._method == "HEAD" and self.status:
            # llhttp would wait for the body that `Content-Length` describes.
            self.is_complete, self.is_reusable = True, self.is_reusable and not self.take()
            self._parser = self._httptools.HttpResponseParser(self)

    def on_message_begin(self) -> None:
        """Rejects a second response to one request."""
        if self.status:
            raise ConnectionError("unexpected response")

    def on_header(self, name: bytes, value: bytes) -> None:
        """Stores a header."""
        if name not in UNUSED_HEADERS:
            self.headers[name.decode().lower()] = value.decode("latin-1")

    def on_headers_complete(self) -> None:
        """Stores the status, unless this is an interim response."""
        status = self._parser.get_status_code()
        if status < 200:
            self.headers.clear()
        else:
            self.status, self.is_reusable = status, self._parser.should_keep_alive()

    def on_message_complete(self) -> None:
        """Ends the response."""
        self.is_complete = self.status > 0


class H11Parser(Parser):
    """Uses h11, which is pure Python."""

    def expect(self, method: str) -> None:
        """Also tells h11 of the request, which determines whether the response has a body."""
        import h11

        super().expect(method)
        self._connection = h11.Connection(h11.CLIENT, HEAD_BYTES_MAX)
        self._connection.send(h11.Request(method=method, target="/", headers=[("Host", "node")]))
        self._connection.send(h11.EndOfMessage())

    def _parse(self, data: bytes) -> None:
        import h11

        self._connection.receive_data(data)
        while not self.is_complete:
            try:
                event = self._connection.next_event()
            except h11.RemoteProtocolError as error:
                raise ConnectionError(f"invalid HTTP response: {error}") from None
            if isinstance(event, h11.Response):
                self.status = event.status_code
                self.headers = {name.decode(): it.decode("latin-1") for name, it in event.headers}
            elif isinstance(event, h11.Data):
                self.pieces.append(bytes(event.data))
            elif isinstance(event, h11.EndOfMessage):
                is_open = self._connection.their_state is h11.DONE
                self.is_complete = True
                self.is_reusable = is_open and not self._connection.trailing_data[0]
            elif event is h11.NEED_DATA:
                return


new_parser = HttptoolsParser if find_spec("httptools") else H11Parser
# If a process forked while another thread was importing these, the child would wait for the import forever.
import_module("httptools" if new_parser is HttptoolsParser else "h11")
import_module("encodings.idna")
