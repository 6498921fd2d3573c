"""An HTTP/2 client that retries nothing. Libraries repeat refused streams, which would hide them."""

import asyncio
import itertools
import struct
from contextlib import suppress
from enum import IntEnum

from clients import Connection, Http, WrongResponse

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
END_STREAM = ACK = 1
END_HEADERS = 4
# HPACK's static entry for `:status: 200`.
STATUS_OK = b"\x88"
WINDOW_BYTES = 1 << 30


class Frame(IntEnum):
    DATA = 0
    HEADERS = 1
    RST_STREAM = 3
    SETTINGS = 4
    PING = 6
    GOAWAY = 7
    WINDOW_UPDATE = 8


def hpack_string(text: str) -> bytes:
    """A literal without Huffman coding (RFC 7541, sections 5.1 and 5.2)."""
    length = [min(len(text), 127)]
    rest = len(text) - 127
    while rest >= 128:
        length.append(128 + rest % 128)
        rest //= 128
    if rest >= 0:
        length.append(rest)
    return bytes(length) + text.encode()


class Session:
    """One connection. It takes new requests until the server sends GOAWAY."""

    def __init__(self, connection: Connection) -> None:
        self.connection = connection
        self.is_open = True
        self.stream_ids = itertools.count(1, 2)
        self.responses: dict[int, asyncio.Future[None]] = {}

        connection.writer.write(PREFACE)
        self.send(Frame.SETTINGS)
        self.send(Frame.WINDOW_UPDATE, payload=struct.pack("!I", WINDOW_BYTES))
        self.receiver = asyncio.create_task(self.receive_all())

    def send(self, kind: Frame, flags: int = 0, stream: int = 0, payload: bytes = b"") -> None:
        self.connection.writer.write(struct.pack("!3sBBI", len(payload).to_bytes(3), kind, flags, stream) + payload)

    async def request(self, fields: dict[str, str]) -> None:
        stream = next(self.stream_ids)
        block = b"".join(b"\0" + hpack_string(name) + hpack_string(value) for name, value in fields.items())
        self.send(Frame.HEADERS, END_HEADERS | END_STREAM, stream, block)

        self.responses[stream] = asyncio.get_running_loop().create_future()
        await self.responses[stream]

    def finish(self, stream: int, error: str | None = None) -> None:
        response = self.responses.pop(stream, None)
        if response is None or response.cancelled():
            return

        if error:
            response.set_exception(WrongResponse(error))
        else:
            response.set_result(None)

    async def receive_all(self) -> None:
        reader = self.connection.reader
        with suppress(OSError, EOFError):
            while True:
                length, kind, flags, stream = struct.unpack("!3sBBI", await reader.readexactly(9))
                self.receive(kind, flags, stream, await reader.readexactly(int.from_bytes(length)))

        self.is_open = False
        self.connection.writer.transport.abort()
        for stream in list(self.responses):
            self.finish(stream, "the connection closed")

    def receive(self, kind: int, flags: int, stream: int, payload: bytes) -> None:
        match kind:
            case Frame.HEADERS if not payload.startswith(STATUS_OK):
                self.finish(stream, "a status other than 200")
            case Frame.HEADERS | Frame.DATA if flags & END_STREAM:
                self.finish(stream)
            case Frame.RST_STREAM:
                self.finish(stream, f"RST_STREAM {int.from_bytes(payload)}")
            case Frame.SETTINGS if not flags & ACK:
                self.send(Frame.SETTINGS, ACK)
            case Frame.PING if not flags & ACK:
                self.send(Frame.PING, ACK, payload=payload)
            case Frame.GOAWAY:
                self.is_open = False


class Http2:
    """The requests of `target`, as streams of one connection."""

    def __init__(self, target: Http) -> None:
        self.target = target
        self.sessions: list[Session] = []
        self.connecting = asyncio.Lock()
        if target.tls:
            target.tls.set_alpn_protocols(["h2"])

    async def __call__(self) -> None:
        target = self.target
        async with self.connecting:
            if not self.sessions or not self.sessions[-1].is_open:
                self.sessions.append(Session(await target.connect()))

        scheme = "https" if target.tls else "http"
        fields = {":method": "GET", ":scheme": scheme, ":authority": target.host, ":path": target.path}
        await self.sessions[-1].request(fields | target.credentials())
