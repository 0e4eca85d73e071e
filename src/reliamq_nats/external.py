"""Reads and writes an external stream. It is read through consumers that acknowledge nothing (C13)."""

import json
import logging
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from functools import partial
from typing import Any

from nats.aio.msg import Msg

from reliamq.logkit import ERA, Extent, Refused
from reliamq.logkit.history import History, Truncation
from reliamq.spi import BrokerUnavailable, ConfigurationError, Finding, Foreign, Message, RejectionReason
from reliamq_nats import audit
from reliamq_nats.connection import NO_MESSAGE, NO_STREAM, Connection, Request, has_no_responders
from reliamq_nats.external_codec import decode_message, encode_message
from reliamq_nats.records import Reader, parse_pub_ack
from reliamq_nats.settings import NatsSettings
from reliamq_nats.truncation import find_truncation

logger = logging.getLogger("reliamq.nats")

CONFIG_CACHE_SECONDS = 10.0
INVALID_FILTER = (10052, 10138, 10139)  # JetStream error codes


@dataclass(frozen=True, slots=True)
class Span:
    """The range of positions in a stream.

    Attributes:
        origin: Added to a sequence number to get a position. It increases whenever the stream is recreated.
        start: The position before the oldest message.
        end: The position of the newest message.
        now: The server's time, in Unix seconds.
    """

    origin: int
    start: int
    end: int
    now: float


class ExternalStream:
    """See `reliamq.logkit.ForeignStream`."""

    def __init__(self, connection: Connection, settings: NatsSettings, name: str, external: Foreign) -> None:
        self._nats = connection
        self._settings = settings
        self._name = name
        self._reader = Reader(connection)
        self._plain = external.plain
        self._routes = external.routes
        self._config: dict[str, Any] = {}
        self._config_expires_at = 0.0
        self._span = Span(0, 0, -1, 0.0)  # as of the last read
        # After an empty read: maps its position to the position up to which there is no unread message
        self._empty_until: dict[int, int] = {}
        self.history = _History(connection, self)

    async def _info(self) -> dict[str, Any]:
        """Return the stream's info, which is empty if the stream does not exist."""
        return {} if set(self._name) & set(".*>") else await self._nats.stream_info(self._name, NO_STREAM)

    async def _read_span(self, *, reads: bool = True) -> Span:
        """Return the stream's span. Raise ConfigurationError if it is missing, or if groups cannot read it safely."""
        info = await self._info()
        if not info:
            raise ConfigurationError(
                f"there is no stream {self._name}, and reliamq does not create external topics; "
                "ask its owner to create it, or give the topic a name from 'nats stream ls', not a subject"
            )

        if reads and (retention := info["config"]["retention"]) != "limits":
            raise ConfigurationError(
                f"stream {self._name} has retention '{retention}': it deletes the messages that its consumers have "
                "read, so a group would take messages from its owner or miss some; "
                "read a stream with retention 'limits', to which its owner also publishes"
            )

        origin = int(_seconds(info["created"]) * 10**6) * ERA
        state = info["state"]
        return Span(origin, origin + max(0, state["first_seq"] - 1), origin + state["last_seq"], _seconds(info["ts"]))

    async def join(self, *, reads: bool) -> int:
        span = await self._read_span(reads=reads)
        if reads and self._routes:
            await self._count(span.end - span.origin)  # only the server can validate the subject filters
        return span.start

    async def inspect(self) -> Mapping[str, Mapping[str, object]]:
        values = audit.stream_values(await self._info())
        replication = {name: values.get(name) for name in ("replicas", "replicas behind")}
        return {f"stream {self._name}": replication, **await audit.read_server_values(self._settings, [replication])}

    async def limits(self) -> Sequence[Finding]:
        info = await self._info()
        client = self._nats.client
        version = client.connected_server_version
        return audit.audit_external_stream(self._name, info, client.max_payload, (version.major, version.minor))

    async def append(self, messages: Sequence[Message]) -> Sequence[int | Exception]:
        requests = await self._encode(messages)
        responses = iter(
            await self._nats.request_all([request for request in requests if not isinstance(request, Refused)])
        )
        return [request if isinstance(request, Refused) else self._parse_ack(next(responses)) for request in requests]

    async def _encode(self, messages: Sequence[Message]) -> Sequence[Request | Refused]:
        """Return the request or the rejection for each message. A rejection is never based on a cached config."""
        client = await self._nats.connected()
        encode = partial(encode_message, max_payload=client.max_payload, plain=self._plain)
        if time.monotonic() < self._config_expires_at:
            requests = [encode(message, self._config) for message in messages]
            if Refused not in map(type, requests):
                return requests

        info = await self._info()
        if not info:
            missing = f"there is no stream {self._name}; ask its owner to create it"
            return [Refused(RejectionReason.UNROUTABLE, missing) for _ in messages]

        self._config = info["config"]
        self._config_expires_at = time.monotonic() + CONFIG_CACHE_SECONDS
        return [encode(message, self._config) for message in messages]

    def _parse_ack(self, response: Msg | Exception) -> int | Exception:
        """Like `parse_pub_ack`, but detect that another subscriber of the subject has replied before the stream."""
        if isinstance(response, Exception) or has_no_responders(response):
            return parse_pub_ack(response)

        try:
            if json.loads(response.data)["stream"] == self._name:
                return parse_pub_ack(response)
        except ValueError, LookupError, TypeError:
            return self._unexpected_reply(response)

        return self._unexpected_reply(response)

    def _unexpected_reply(self, response: Msg) -> Exception:
        return RuntimeError(f"the reply is not from stream {self._name}: {response.data[:100]!r}")

    async def read(self, after: int) -> Mapping[int, Message]:
        before = self._span if after <= self._span.end else await self._read_span_containing(after)
        found = await self._reader.messages(self._name, self._routes, max(0, after - before.origin))

        self._span = await self._read_span()
        if self._span.origin != before.origin:  # the stream was recreated, so its sequence numbers mean other messages
            self._reader = Reader(self._nats)
            return await self.read(after)

        messages = {
            before.origin + sequence: decode_message(self._name, stored, plain=self._plain)
            for sequence, stored in found.items()
        }
        self._warn_of_removed(self._empty_until.get(after, after), list(messages))
        self._empty_until = {} if messages else {after: max(self._span.start, before.end if self._routes else after)}
        return messages

    async def _read_span_containing(self, position: int) -> Span:
        """Return the stream's span. Raise BrokerUnavailable if it ends before a position that was read."""
        span = await self._read_span()
        if span.end < position:
            why = "it was restored or has lost data, so the group resumes after its last surviving message"
            raise BrokerUnavailable(self._nats.url, f"stream {self._name} ends before a group's progress: {why}")
        return span

    def newest_read(self) -> int:
        """Return the latest storage time in the last batch that was read, in Unix nanoseconds."""
        return self._reader.newest_read(self._name, self._routes)

    async def truncation(self, position: int, stored_until: int) -> Truncation | None:
        """Return where the stream was truncated, or None if its messages up to a position have survived."""
        origin = (await self._read_span()).origin
        found = await find_truncation(self._nats, self._name, self._routes or (">",), position - origin, stored_until)
        return found and replace(found, position=origin + found.position)

    def _warn_of_removed(self, after: int, positions: Sequence[int]) -> None:
        """Log a warning if the stream has deleted messages between a position and the end of the batch just read."""
        span = self._span
        lost = "those that a group had not acknowledged are lost"
        if after < span.origin:
            logger.warning("stream %s was recreated, without its former messages; %s", self._name, lost)

        after = max(after, span.origin)
        if self._routes or not positions:  # a gap may be messages of other subjects, unless the stream starts later
            removed = min([span.start, *(position - 1 for position in positions)]) - after
        else:
            removed = positions[-1] - after - len(positions)

        if removed > 0:
            text = "stream %s has removed %d messages after sequence %d, by a limit or a purge; %s"
            logger.warning(text, self._name, removed, after - span.origin, lost)

    async def measure(self, after: int) -> Extent:
        span = await self._read_span()
        if after >= span.end:
            return Extent(0, None, span.end, span.now)

        sequence = max(0, after - span.origin)
        get = partial(self._nats.call, f"STREAM.MSG.GET.{self._name}", NO_MESSAGE, seq=sequence + 1)
        replies = [await get(next_by_subj=route) for route in self._routes or (">",)]
        first_at = min((_seconds(reply["message"]["time"]) for reply in replies if reply), default=None)

        # The consumer that counts may run on a stale replica, whereas the leader has found the first message
        count = max(await self._count(sequence), int(first_at is not None))
        return Extent(count, first_at, span.end, span.now)

    async def _count(self, sequence: int) -> int:
        """Return how many messages on the routes follow a sequence number. Only a consumer can report that."""
        consumer = await self._reader.create_consumer(self._name, self._routes, sequence, *INVALID_FILTER)
        if not consumer:
            fix = "each must be a subject or a pattern, and none may include another"
            raise ConfigurationError(f"stream {self._name} does not accept the routes {list(self._routes)}: {fix}")
        return int(consumer["num_pending"])


class _History(History):
    """Detects that an external stream was truncated."""

    def __init__(self, connection: Connection, stream: ExternalStream) -> None:
        super().__init__(lambda: connection.interruptions)
        self._stream = stream

    def newest_read(self, topic: str, partition: int) -> int:
        return self._stream.newest_read()

    async def truncation(self, topic: str, partition: int, position: int, stored_until: int) -> Truncation | None:
        return await self._stream.truncation(position, stored_until)


def _seconds(text: str) -> float:
    return datetime.fromisoformat(text).timestamp()
