"""An HTTP server on loopback that responds as a test decides."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from ringkv._core.wire import Answer, Request


class Server(ThreadingHTTPServer):
    """Accepts a burst of connections, and ignores clients that disconnect."""

    request_queue_size = 256

    def handle_error(self, *_: object) -> None:
        """Prints nothing."""


@contextlib.contextmanager
def stub_node(respond: Callable[[Request], Answer]) -> Iterator[str]:
    """Yields an endpoint. Each request calls `respond` in a thread of its own."""

    class Handler(BaseHTTPRequestHandler):
        def serve(self) -> None:
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            answer = respond(Request(self.command, self.path, dict(self.headers), body))

            self.send_response_only(answer.status)
            for name, value in answer.headers.items():
                self.send_header(name, value)
            self.send_header("Content-Length", str(len(answer.body)))
            self.end_headers()
            if self.command != "HEAD":
                self.wfile.write(answer.body)

        do_DELETE = do_GET = do_HEAD = do_POST = do_PUT = serve  # noqa: N815

    with Server(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
