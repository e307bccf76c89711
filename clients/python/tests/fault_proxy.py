"""An HTTP proxy between a client and one server, with the faults of `clients/cases/README.md`."""

import asyncio
import json
import re
from contextlib import closing, suppress
from dataclasses import dataclass
from typing import Any

# What a response or event lacks at its end if the proxy cuts it.
CUT_BYTES = 8


@dataclass(frozen=True)
class Fault:
    down: bool = False
    answer: dict[str, Any] | None = None
    writes: str | None = None
    events_per_feed: int | None = None

    def __post_init__(self) -> None:
        assert self.answer is None or self.answer.keys() == {"status", "body"}
        assert self.writes in (None, "lose-response", "halve-response")


class FaultProxy:
    """Each request has a connection of its own."""

    def __init__(self, server_port: int) -> None:
        self.fault = Fault()
        self._server_port = server_port
        # The loop holds a task only weakly. The garbage collector could close its sockets from another thread.
        self._tasks: list[asyncio.Task[None]] = []

    async def start(self) -> int:
        """Returns the proxy's port."""
        self._listener = await asyncio.start_server(self._on_connection, "127.0.0.1", 0)
        return int(self._listener.sockets[0].getsockname()[1])

    def close(self) -> None:
        self._listener.close()
        for task in self._tasks:
            task.cancel()

    def _on_connection(self, reader: asyncio.StreamReader, client: asyncio.StreamWriter) -> None:
        self._tasks.append(asyncio.create_task(self._serve(reader, client)))

    async def _serve(self, reader: asyncio.StreamReader, client: asyncio.StreamWriter) -> None:
        fault = self.fault
        with closing(client), suppress(OSError, EOFError):
            request = await _read_request(reader)
            if fault.answer:
                client.write(_response(**fault.answer))
            elif not fault.down:
                server, to_server = await asyncio.open_connection("127.0.0.1", self._server_port)
                with closing(to_server):
                    to_server.write(request)
                    await _pass_response(request, server, client, fault)


async def _read_request(reader: asyncio.StreamReader) -> bytes:
    """Adds `Connection: close`, so that the response ends with the connection."""
    head = await reader.readuntil(b"\r\n\r\n")
    length = re.search(rb"(?i)\r\ncontent-length: (\d+)", head)
    body = await reader.readexactly(int(length[1]) if length else 0)
    return head.removesuffix(b"\r\n") + b"connection: close\r\n\r\n" + body


def _response(status: int, body: object) -> bytes:
    text = json.dumps(body)
    return f"HTTP/1.1 {status} \r\ncontent-length: {len(text)}\r\nconnection: close\r\n\r\n{text}".encode()


async def _pass_response(
    request: bytes, server: asyncio.StreamReader, client: asyncio.StreamWriter, fault: Fault
) -> None:
    if fault.writes and not request.startswith(b"GET "):
        response = await server.read()
        if fault.writes == "halve-response":
            client.write(response[:-CUT_BYTES])
    elif fault.events_per_feed is not None and request.startswith(b"GET /api/changes"):
        # Unlike the lines of HTTP, those of an event end without `\r`.
        for _ in range(fault.events_per_feed):
            client.write(await server.readuntil(b"\n\n"))
        event = await server.readuntil(b"\n\n")
        client.write(event[:-CUT_BYTES])
    else:
        while piece := await server.read(1 << 16):
            client.write(piece)
            await client.drain()
