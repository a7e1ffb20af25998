"""A RESP connection that keeps the type of every reply. Client libraries convert and merge the types."""

import socket
from typing import NamedTuple

from support import HOST

Command = tuple[bytes, ...]


class Reply(NamedTuple):
    """A RESP value. `kind` is its first byte, or `$-1` or `*-1` for the nulls of RESP2."""

    kind: str
    text: bytes = b""
    items: tuple["Reply", ...] = ()

    def __repr__(self) -> str:
        return self.kind + (repr(list(self.items)) if self.items else repr(self.text)[2:-1][:300])


def command(*words: bytes | str | int) -> Command:
    return tuple(word if isinstance(word, bytes) else str(word).encode() for word in words)


def name_of(words: Command) -> str:
    return words[0].decode().upper()


class Connection:
    def __init__(self, port: int) -> None:
        self._socket = socket.create_connection((HOST, port), timeout=30)
        self._input = self._socket.makefile("rb")

    def close(self) -> None:
        self._input.close()
        self._socket.close()

    def call(self, *words: bytes | str | int) -> Reply:
        return self.pipeline([command(*words)])[0]

    def pipeline(self, commands: list[Command]) -> list[Reply]:
        request = bytearray()
        for words in commands:
            request += b"*%d\r\n" % len(words)
            request += b"".join(b"$%d\r\n%b\r\n" % (len(word), word) for word in words)
        self._socket.sendall(request)
        return [self._read() for _ in commands]

    def _read(self) -> Reply:
        line = self._input.readline()
        if not line:
            raise ConnectionError("the server has closed the connection")
        kind, text = chr(line[0]), line[1:-2]
        if kind in "$*" and text == b"-1":
            return Reply(f"{kind}-1")
        if kind in "$=":
            return Reply(kind, self._input.read(int(text) + 2)[:-2])
        if kind in "*~%":
            count = int(text) * (2 if kind == "%" else 1)
            return Reply(kind, items=tuple(self._read() for _ in range(count)))
        return Reply(kind, text)
