"""A transport that keeps the connection open when a message arrives that aiormq cannot decode.

AMQP requires properties, header names and routing keys to be text, and timestamps to be in seconds. The broker does not
check this, and C or Java clients can write any bytes there. aiormq closes its connection when it receives such a
message, and the broker then redelivers it first, forever. This module replaces the offending frame with one that aiormq
can decode.
"""

from __future__ import annotations

import asyncio
import logging
import struct
import time
from math import inf
from typing import Any

from aiormq.connection import TransportFactory
from pamqp.header import ContentHeader
from yarl import URL

from reliamq.runtime.inactivity import note_reply
from reliamq.runtime.transports import abort_transport
from reliamq_rabbitmq.wire.frames import DEFAULT_FLAGS, END, HEADER, HEADERS, METHOD, header_table

__all__ = ["UNREADABLE", "LenientTransport"]

logger = logging.getLogger("reliamq.rabbitmq")
UNREADABLE = "unreadable-properties"
"""The header that holds the raw bytes of properties that cannot be decoded."""

# The class and method ids of `basic.deliver` and `connection.close`
DELIVER = struct.pack(">HH", 60, 60)
CLOSE = struct.pack(">HH", 10, 50)
HEARTBEAT_FRAME = struct.pack(">BHI", 8, 0, 0) + END

REPLY_CODE_BYTES = 2
CONSUMER_TAG_OFFSET = 4
DELIVERY_TAG_AND_FLAGS_BYTES = 9

# Offsets in a content header (AMQP 0-9-1, section 4.2.6)
FLAGS_OFFSET = 12
PROPERTIES_OFFSET = 14

TEXT_OR_BYTES = b"Sx"
_frame_head = struct.Struct(">BHI")
_value_head = struct.Struct(">BI")
_long = struct.Struct(">I")
_flags = struct.Struct(">H")


class LenientTransport(TransportFactory):
    """Wraps an aiormq transport, and replaces each incoming frame that aiormq could not decode.

    Attributes:
        reason: The reply text with which the broker closed the connection, or empty. aiormq does not always report it.
        received_at: When anything last arrived, on the monotonic clock.
        answered_at: The same, without heartbeats.
    """

    def __init__(self, transport: TransportFactory) -> None:
        self._transport = transport
        self._writer: asyncio.StreamWriter | None = None
        self.reason = ""
        self.received_at = -inf
        self.answered_at = -inf

    async def create(self, url: URL, **options: Any) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Connect as the wrapped transport does."""
        reader, writer = await self._transport.create(url, **options)
        self._writer = writer
        note_reply()

        # Filtering on arrival is cheaper than wrapping the reads, of which aiormq makes nine for each message
        frames = _FrameFilter(reader, self)
        reader.feed_data = frames.feed_data  # type: ignore[method-assign, assignment]
        reader.feed_eof = frames.feed_eof  # type: ignore[method-assign]
        return reader, writer

    def abort(self) -> None:
        """Close the socket without a closing handshake, if it is open."""
        if self._writer is not None:
            abort_transport(self._writer.transport)


class _FrameFilter:
    """Splits incoming bytes into frames, and forwards only frames that aiormq can decode.

    Args:
        reader: The stream from which aiormq reads.
        transport: Records what has arrived.
    """

    def __init__(self, reader: asyncio.StreamReader, transport: LenientTransport) -> None:
        self._transport = transport
        self._feed_data = reader.feed_data
        self._feed_eof = reader.feed_eof
        self._buffer = bytearray()

    def feed_data(self, data: bytes) -> None:
        """Forward complete frames, replacing those that aiormq cannot decode, and buffer the rest."""
        self._transport.received_at = time.monotonic()
        if data != HEARTBEAT_FRAME:
            self._transport.answered_at = self._transport.received_at
            note_reply()  # this runs in the context of the task that has connected, so it covers the handshake

        buffer = self._buffer
        buffer += data
        offset = 0
        forwarded = 0

        while offset + _frame_head.size <= len(buffer):
            kind, channel, size = _frame_head.unpack_from(buffer, offset)
            start = offset + _frame_head.size
            end = start + size + len(END)
            if end > len(buffer):
                break

            if kind == HEADER or (kind == METHOD and buffer.startswith(DELIVER, start)):
                payload = bytes(buffer[start : end - 1])
                sanitized = _sanitize_header(payload) if kind == HEADER else _sanitize_delivery(payload)
                if sanitized is not payload:
                    self._feed_data(
                        buffer[forwarded:offset] + _frame_head.pack(kind, channel, len(sanitized)) + sanitized + END
                    )
                    forwarded = end
            elif kind == METHOD and buffer.startswith(CLOSE, start):
                text = start + len(CLOSE) + REPLY_CODE_BYTES + 1
                self._transport.reason = buffer[text : text + buffer[text - 1]].decode(errors="replace")
            offset = end

        self._feed_data(buffer[forwarded:offset])
        del buffer[:offset]

    def feed_eof(self) -> None:
        """Forward any incomplete frame, so that aiormq reports it, and then the end of the stream."""
        if self._buffer:  # with TLS, this method is called twice
            self._feed_data(self._buffer)
            self._buffer.clear()
        self._feed_eof()


def _sanitize_delivery(payload: bytes) -> bytes:
    """Return the payload of a `basic.deliver` frame, rewritten if aiormq could not decode it."""
    names = CONSUMER_TAG_OFFSET + 1 + payload[CONSUMER_TAG_OFFSET] + DELIVERY_TAG_AND_FLAGS_BYTES
    if payload[names:].isascii():
        return payload

    # Drop the exchange, which reliamq does not need, and the bytes of the routing key that are not valid UTF-8
    routing_key = payload[names + payload[names] + 2 :].decode(errors="ignore").encode()
    return payload[:names] + bytes((0, len(routing_key))) + routing_key


def _sanitize_header(payload: bytes) -> bytes:
    """Return the payload of a content header. Properties that aiormq cannot decode move into one raw header."""
    try:
        if not _is_plain(payload):  # most are plain, and a trial decode takes ten times as long
            ContentHeader().unmarshal(payload)
    except Exception as error:  # any exception would make aiormq close the connection
        logger.warning("cannot decode the properties of a message; delivering them as raw bytes: %r", error)
        headers = header_table([(UNREADABLE, payload[FLAGS_OFFSET:])])
        return payload[:FLAGS_OFFSET] + _flags.pack(HEADERS) + _long.pack(len(headers)) + headers
    return payload


def _is_plain(payload: bytes) -> bool:
    """Return whether a message's properties are simple enough that aiormq can certainly decode them."""
    if _flags.unpack_from(payload, FLAGS_OFFSET)[0] != DEFAULT_FLAGS:
        return False

    table = PROPERTIES_OFFSET + 1 + payload[PROPERTIES_OFFSET]  # after the media type
    offset = table + 4  # after the length of the header table, which is not text
    end: int = offset + _long.unpack_from(payload, table)[0]
    if not payload[PROPERTIES_OFFSET:table].isascii() or not payload[offset:].isascii():
        return False

    while offset < end:
        offset += 1 + payload[offset]  # skip the name
        kind, size = _value_head.unpack_from(payload, offset)
        if kind not in TEXT_OR_BYTES:
            return False
        offset += 5 + size
    return offset == end < len(payload)
