"""Reads and writes the stream of another program.  Its readers are consumers that acknowledge nothing (C13)."""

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
from reliamq_nats.connection import NO_MESSAGE, NO_STREAM, Connection, Request
from reliamq_nats.foreign_codec import message_of, request_of
from reliamq_nats.records import Reader, position_in
from reliamq_nats.settings import NatsSettings
from reliamq_nats.truncation import find_truncation

logger = logging.getLogger("reliamq.nats")
FRESH_SECONDS, WRONG_FILTER = 10.0, (10052, 10138, 10139)


@dataclass(frozen=True, slots=True)
class Span:
    """Says which positions a stream holds.  now: the server's time, in Unix seconds.

    origin: what is added to a sequence number to get a position.  It grows whenever the stream is made again.
    start, end: the position before the oldest message, and that of the newest.
    """

    origin: int
    start: int
    end: int
    now: float


class NatsStream:
    """See `reliamq.logkit.ForeignStream`."""

    def __init__(self, connection: Connection, settings: NatsSettings, name: str, foreign: Foreign) -> None:
        self._nats, self._settings, self._name, self._reader = connection, settings, name, Reader(connection)
        self._plain, self._routes = foreign.plain, foreign.routes
        self._config, self._fresh_until = dict[str, Any](), 0.0
        self._span = Span(0, 0, -1, 0.0)  # as the last read saw it
        self._quiet: dict[int, int] = {}  # after an empty read from a position: up to where nothing is unread
        self.history = _History(connection, self)

    async def _info(self) -> dict[str, Any]:
        """Return what JetStream says about the stream, or nothing if there is no such stream."""
        return {} if set(self._name) & set(".*>") else await self._nats.stream_info(self._name, NO_STREAM)

    async def _look(self, *, reads: bool = True) -> Span:
        """Return the span of the stream.  Raises ConfigurationError if it is missing, or must not be read."""
        if not (info := await self._info()):
            fix = "let its owner make it, or give the topic a name from 'nats stream ls', not a subject"
            raise ConfigurationError(f"there is no stream {self._name}, and reliamq makes no foreign topic; {fix}")
        if reads and (retention := info["config"]["retention"]) != "limits":
            why = "it removes what its consumers have read, so a group would take messages from its owner or miss some"
            fix = "read a stream with retention 'limits', to which its owner also publishes"
            raise ConfigurationError(f"stream {self._name} has retention '{retention}': {why}; {fix}")
        origin, state = int(_seconds(info["created"]) * 10**6) * ERA, info["state"]
        return Span(origin, origin + max(0, state["first_seq"] - 1), origin + state["last_seq"], _seconds(info["ts"]))

    async def join(self, *, reads: bool) -> int:
        span = await self._look(reads=reads)
        if reads and self._routes:
            await self._count(span.end - span.origin)  # only the server knows which routes it takes
        return span.start

    async def inspect(self) -> Mapping[str, Mapping[str, object]]:
        values = audit.values_of(await self._info())
        copies = {name: values.get(name) for name in ("replicas", "replicas behind")}
        return {f"stream {self._name}": copies, **await audit.servers_of(self._settings, [copies])}

    async def limits(self) -> Sequence[Finding]:
        info, client = await self._info(), self._nats.client
        version = client.connected_server_version
        return audit.limits_of(self._name, info, client.max_payload, (version.major, version.minor))

    async def append(self, messages: Sequence[Message]) -> Sequence[int | Exception]:
        requests = await self._requests(messages)
        answers = iter(await self._nats.ask_all([one for one in requests if not isinstance(one, Refused)]))
        return [one if isinstance(one, Refused) else self._sequence_in(next(answers)) for one in requests]

    async def _requests(self, messages: Sequence[Message]) -> Sequence[Request | Refused]:
        """Return the request or the refusal of each message.  A refusal never rests on remembered settings."""
        encode = partial(request_of, largest=(await self._nats.connected()).max_payload, plain=self._plain)
        if time.monotonic() < self._fresh_until:
            requests = [encode(message, self._config) for message in messages]
            if Refused not in map(type, requests):
                return requests
        if not (info := await self._info()):
            missing = f"there is no stream {self._name}; let its owner make it"
            return [Refused(RejectionReason.UNROUTABLE, missing) for _ in messages]
        self._config, self._fresh_until = info["config"], time.monotonic() + FRESH_SECONDS
        return [encode(message, self._config) for message in messages]

    def _sequence_in(self, answer: Msg | Exception) -> int | Exception:
        """Return what `position_in` does, unless another subscriber of the subject answered before the stream."""
        if isinstance(answer, Exception) or (answer.headers or {}).get("Status") == "503":
            return position_in(answer)
        try:
            return position_in(answer) if json.loads(answer.data)["stream"] == self._name else self._stranger(answer)
        except (ValueError, LookupError, TypeError):
            return self._stranger(answer)

    def _stranger(self, answer: Msg) -> Exception:
        return RuntimeError(f"the answer is not from stream {self._name}: {answer.data[:100]!r}")

    async def read(self, after: int) -> Mapping[int, Message]:
        before = self._span if after <= self._span.end else await self._span_with(after)
        found = await self._reader.messages(self._name, self._routes, max(0, after - before.origin))
        self._span = await self._look()
        if self._span.origin != before.origin:  # the stream was made again, so its numbers mean other messages
            self._reader = Reader(self._nats)
            return await self.read(after)
        messages = {before.origin + at: message_of(self._name, one, plain=self._plain) for at, one in found.items()}
        self._warn_of_removed(self._quiet.get(after, after), list(messages))
        self._quiet = {} if messages else {after: max(self._span.start, before.end if self._routes else after)}
        return messages

    async def _span_with(self, position: int) -> Span:
        """Return the span of the stream.  Raises BrokerUnavailable if it ends before a position that was read."""
        if (span := await self._look()).end < position:
            why = "it was restored or has lost its memory, so the group resumes after its last surviving message"
            raise BrokerUnavailable(self._nats.url, f"stream {self._name} ends before a group's progress: {why}")
        return span

    def newest_read(self) -> int:
        """Return the latest storage time in the last batch that was read, in Unix nanoseconds."""
        return self._reader.newest_read(self._name, self._routes)

    async def truncation(self, position: int, stored_until: int) -> Truncation | None:
        """Return where the stream was truncated, or None if its messages up to a position have survived."""
        origin = (await self._look()).origin
        found = await find_truncation(self._nats, self._name, self._routes or (">",), position - origin, stored_until)
        return found and replace(found, position=origin + found.position)

    def _warn_of_removed(self, after: int, positions: Sequence[int]) -> None:
        """Log the messages that the stream has lost between a position and the end of what was just read."""
        span, lost = self._span, "what a group had not finished of them is lost"
        if after < span.origin:
            logger.warning("stream %s was made again, without its former messages; %s", self._name, lost)
        after = max(after, span.origin)
        if self._routes or not positions:  # a gap may be messages of other subjects, unless the stream starts later
            removed = min([span.start, *(position - 1 for position in positions)]) - after
        else:
            removed = positions[-1] - after - len(positions)
        if removed > 0:
            text = "stream %s has removed %d messages after sequence %d, by a limit or a purge; %s"
            logger.warning(text, self._name, removed, after - span.origin, lost)

    async def measure(self, after: int) -> Extent:
        if after >= (span := await self._look()).end:
            return Extent(0, None, span.end, span.now)
        sequence = max(0, after - span.origin)
        get = partial(self._nats.call, f"STREAM.MSG.GET.{self._name}", NO_MESSAGE, seq=sequence + 1)
        firsts = [await get(next_by_subj=route) for route in self._routes or (">",)]
        first_at = min((_seconds(one["message"]["time"]) for one in firsts if one), default=None)
        # The consumer that counts may run on a stale replica, whereas the leader has found the first message
        count = max(await self._count(sequence), int(first_at is not None))
        return Extent(count, first_at, span.end, span.now)

    async def _count(self, sequence: int) -> int:
        """Return how many messages on the routes follow a sequence number.  Only a consumer can tell that."""
        if not (consumer := await self._reader.new_consumer(self._name, self._routes, sequence, *WRONG_FILTER)):
            fix = "each must be a subject or a pattern, and none may include another"
            raise ConfigurationError(f"stream {self._name} does not take the routes {list(self._routes)}: {fix}")
        return int(consumer["num_pending"])


class _History(History):
    """Tells the kit when an external stream was truncated."""

    def __init__(self, connection: Connection, stream: NatsStream) -> None:
        super().__init__(lambda: connection.interruptions)
        self._stream = stream

    def newest_read(self, topic: str, share: int) -> int:
        return self._stream.newest_read()

    async def truncation(self, topic: str, share: int, position: int, stored_until: int) -> Truncation | None:
        return await self._stream.truncation(position, stored_until)


def _seconds(text: str) -> float:
    return datetime.fromisoformat(text).timestamp()
