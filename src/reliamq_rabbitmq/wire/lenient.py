"""Keeps the connection open when a message comes that the client aiormq cannot decode.

In AMQP the properties of a message, the names of its headers and its routing key are text, and times are in seconds.
No broker checks this, and clients in C or Java write any bytes there.  When such a message comes, aiormq closes its
connection.  The broker then delivers the same message first again, and so on for ever.  So this module replaces the
message's frame by a frame that aiormq can decode.
"""

from __future__ import annotations

import asyncio
import logging
import struct
from collections.abc import Callable
from typing import Any

from aiormq.connection import TransportFactory
from pamqp.header import ContentHeader
from yarl import URL

from reliamq_rabbitmq.wire.frames import END, HEADER, HEADERS, METHOD, OUR_FLAGS, header_table

__all__ = ["UNREADABLE", "LenientTransport"]

logger = logging.getLogger("reliamq.rabbitmq")
UNREADABLE = "unreadable-properties"
"""The header that holds the bytes of properties that cannot be decoded."""
DELIVER = struct.pack(">HH", 60, 60)
CLOSE, CODE = struct.pack(">HH", 10, 50), 2
"""How the broker's method `connection.close` begins, and the bytes of its reply code, which its reason follows."""
CONSUMER_TAG, TAG_AND_BITS = 4, 9
FLAGS, PROPERTIES = 12, 14
"""Where the flags and the properties begin in a content header (AMQP 0-9-1, section 4.2.6)."""
TEXT_OR_BYTES = b"Sx"
_frame_head, _value_head, _long, _flags = (struct.Struct(">" + form) for form in ("BHI", "BI", "I", "H"))


class LenientTransport(TransportFactory):
    """Connects aiormq to a broker, and replaces each incoming frame that aiormq could not decode.

    reason: why the broker closed the connection, in its words; empty if it did not.  aiormq does not always tell.
    """

    def __init__(self, transport: TransportFactory) -> None:
        self._transport, self.reason = transport, ""

    async def create(self, url: URL, **options: Any) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Connect as the wrapped transport does."""
        reader, writer = await self._transport.create(url, **options)
        # Frames are changed before the client reads: it reads nine times for a message, and each would cost a call more
        frames = _Frames(reader, self._note_reason)
        reader.feed_data, reader.feed_eof = frames.feed_data, frames.feed_eof  # type: ignore[method-assign, assignment]
        return reader, writer

    def _note_reason(self, reason: str) -> None:
        self.reason = reason


class _Frames:
    """Divides incoming bytes into frames, and passes on to aiormq only frames that it can decode.

    closed: called with the broker's reason when it closes the connection.
    """

    def __init__(self, reader: asyncio.StreamReader, closed: Callable[[str], None]) -> None:
        self._closed = closed
        self._feed_data, self._feed_eof = reader.feed_data, reader.feed_eof
        self._kept = bytearray()

    def feed_data(self, data: bytes) -> None:
        """Pass on complete frames, replacing those that aiormq cannot decode.  Keep the rest until more bytes come."""
        kept, place, given = self._kept, 0, 0
        kept += data
        while place + _frame_head.size <= len(kept):
            kind, channel, size = _frame_head.unpack_from(kept, place)
            start = place + _frame_head.size
            end = start + size + len(END)
            if end > len(kept):
                break
            if kind == HEADER or (kind == METHOD and kept.startswith(DELIVER, start)):
                payload = bytes(kept[start : end - 1])
                readable = _readable_header(payload) if kind == HEADER else _readable_delivery(payload)
                if readable is not payload:
                    self._feed_data(kept[given:place] + _frame_head.pack(kind, channel, len(readable)) + readable + END)
                    given = end
            elif kind == METHOD and kept.startswith(CLOSE, start):
                text = start + len(CLOSE) + CODE + 1
                self._closed(kept[text : text + kept[text - 1]].decode(errors="replace"))
            place = end
        self._feed_data(kept[given:place])
        del kept[:place]

    def feed_eof(self) -> None:
        """Pass on the end of the connection, and before it the bytes of an incomplete frame."""
        if self._kept:  # aiormq reports it; over TLS this method is called twice
            self._feed_data(self._kept)
            self._kept.clear()
        self._feed_eof()


def _readable_delivery(payload: bytes) -> bytes:
    """Return the frame that announces a delivery, changed if aiormq could not decode it."""
    names = CONSUMER_TAG + 1 + payload[CONSUMER_TAG] + TAG_AND_BITS
    if payload[names:].isascii():
        return payload
    # The exchange is left out, because reliamq does not need it.  The routing key loses the bytes that are no UTF-8.
    routing_key = payload[names + payload[names] + 2 :].decode(errors="ignore").encode()
    return payload[:names] + bytes((0, len(routing_key))) + routing_key


def _readable_header(payload: bytes) -> bytes:
    """Return the frame with a message's properties.  If aiormq could not decode them, one header holds their bytes."""
    try:
        if not _is_plain(payload):  # most are plain, and trying takes ten times as long
            ContentHeader().unmarshal(payload)
    except Exception as error:  # whatever it is, the client would close the connection
        logger.warning("a message has properties that cannot be decoded, and comes with their bytes: %r", error)
        headers = header_table([(UNREADABLE, payload[FLAGS:])])
        return payload[:FLAGS] + _flags.pack(HEADERS) + _long.pack(len(headers)) + headers
    return payload


def _is_plain(payload: bytes) -> bool:
    """Return whether the properties of a message are so simple that aiormq can surely decode them."""
    if _flags.unpack_from(payload, FLAGS)[0] != OUR_FLAGS:
        return False
    table = PROPERTIES + 1 + payload[PROPERTIES]  # behind the media type
    place = table + 4  # behind the length of the headers, whose bytes are no text
    end: int = place + _long.unpack_from(payload, table)[0]
    if not payload[PROPERTIES:table].isascii() or not payload[place:].isascii():
        return False
    while place < end:
        place += 1 + payload[place]  # behind the name
        kind, size = _value_head.unpack_from(payload, place)
        if kind not in TEXT_OR_BYTES:
            return False
        place += 5 + size
    return place == end < len(payload)
