"""Performs the core's effects: with blocking sockets for `Client`, and with asyncio for `AsyncClient`."""

from .asynchronous import AsyncTransport
from .blocking import Transport

__all__ = ["AsyncTransport", "Transport"]
