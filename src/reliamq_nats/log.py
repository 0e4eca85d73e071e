"""JetStream as a `reliamq.logkit.Log`: a stream per topic, a subject per partition, and one stream of notes."""

import asyncio
import json
import logging
import time
from collections.abc import AsyncGenerator, Collection, Mapping, Sequence
from datetime import UTC, datetime
from functools import partial

from reliamq.logkit import Extent, Note, Record
from reliamq.logkit.fast_paths import FastPaths, for_each
from reliamq.logkit.history import History, Truncation
from reliamq.runtime.combiner import Combiner
from reliamq.runtime.read_ahead import Account
from reliamq.runtime.retrying import retry
from reliamq.spi import BrokerUnavailable, ConfigurationError, Foreign
from reliamq_nats import audit
from reliamq_nats.connection import NO_MESSAGE, NO_STREAM, NOTES_STREAM, Connection, Request, has_no_responders
from reliamq_nats.external import ExternalStream
from reliamq_nats.notes import MAX_CONCURRENT_GETS, NOTE_PREFIX, get_all, get_next, scan
from reliamq_nats.records import Reader, encode_headers, parse_pub_ack
from reliamq_nats.settings import NatsSettings
from reliamq_nats.truncation import find_truncation

logger = logging.getLogger("reliamq.nats")

STREAM_PREFIX = "reliamq-topic-"
_subject_of = "reliamq.topic.{}.{}".format  # takes a topic and a partition

PROPAGATION_SECONDS = 0.25
"""How long the subscription of a stream's new leader may take to reach the other servers."""
CREATION_SECONDS = 10.0
"""How long to wait for a stream that another process is creating.

A cluster reserves the name first. Until the stream has a leader, it may be reported as missing, or not respond.
"""

# JetStream error codes
REVISION_CONFLICTS = (10071, 10164, 10043, 10057)  # a wrong last sequence, or a message that is already deleted
MAX_BYTES_REQUIRED = 10113


class NatsLog:
    """See `reliamq.logkit.Log`."""

    atomic = False

    def __init__(self, settings: NatsSettings) -> None:
        self._settings = settings
        self._nats = Connection(settings)
        self._reader = Reader(self._nats)
        self.history = _History(self._nats, self._reader)
        self.fast_paths = _FastPaths(self, self._nats, self._reader)
        self._note_reads = Combiner(self._read_notes, MAX_CONCURRENT_GETS)

    @property
    def largest(self) -> int:
        return self._nats.client.max_payload

    def external(self, topic: str, external: Foreign) -> ExternalStream:
        """Return a client for an external stream, which uses this log's connection."""
        return ExternalStream(self._nats, self._settings, topic, external)

    async def create(self, topics: Sequence[str]) -> None:
        # Sequence numbers start at the current time in microseconds, so that a recreated stream reuses none
        common = {"first_seq": time.time_ns() // 1000, "num_replicas": self._settings.replicas, "allow_direct": True}
        limit = {"max_bytes": self._settings.max_bytes or -1, "discard": "new"}

        async def create_stream(name: str, **config: object) -> None:
            await retry(
                partial(self._create_if_missing, name, {"name": name, "storage": "file", **common, **config}),
                when=lambda error: isinstance(error, BrokerUnavailable),
                on_retry=partial(logger.info, "stream %s is not available; retrying: %s", name),
                max_wait=CREATION_SECONDS,
                max_delay=1.0,
            )

        await self._nats.connected()  # an unreachable server is reported without retries
        await create_stream(NOTES_STREAM, subjects=[f"{NOTE_PREFIX}>"], max_msgs_per_subject=1)
        await for_each(
            self,
            lambda topic: create_stream(STREAM_PREFIX + topic, subjects=[_subject_of(topic, "*")], **limit),
            topics,
        )

    async def _create_if_missing(self, name: str, config: Mapping[str, object]) -> None:
        """Create a stream. The notes get a size limit only if the account requires one: full notes stop the workers."""
        create = partial(self._nats.call, f"STREAM.CREATE.{name}")
        if await self._exists(name) or await create(MAX_BYTES_REQUIRED, **config):
            return

        if self._settings.max_bytes is None:
            raise ConfigurationError(
                f"{self._nats.url}: the account requires a size limit on every stream; "
                "set 'max_bytes', for example with ?max_bytes=1000000000 in the URL"
            )

        await create(**{**config, "max_bytes": self._settings.max_bytes, "discard": "new"})

    async def _exists(self, stream: str) -> bool:
        """Only the notes need a leader, because they are written next. One unavailable topic must not stop a start."""
        if stream == NOTES_STREAM:
            return bool(await self._nats.stream_info(stream, NO_STREAM))
        return bool(await self._nats.call(f"STREAM.INFO.{stream}", NO_STREAM))

    async def inspect(self, topic: str) -> Mapping[str, Mapping[str, object]]:
        infos = {
            name: await self._nats.call(f"STREAM.INFO.{name}", NO_STREAM)
            for name in (STREAM_PREFIX + topic, NOTES_STREAM)
        }
        streams = {f"stream {name}": audit.stream_values(info) for name, info in infos.items()}
        return streams | await audit.read_server_values(self._settings, streams.values())

    async def append(self, topic: str, records: Sequence[Record]) -> Sequence[int | Exception]:
        requests = [(_subject_of(topic, record.share), record.body, encode_headers(record)) for record in records]
        return [parse_pub_ack(response) for response in await self._nats.request_all(requests)]

    async def read(self, topic: str, share: int, after: int) -> Sequence[Record]:
        return await self._reader.read(STREAM_PREFIX + topic, _subject_of(topic, share), after)

    async def measure(self, topic: str, share: int, after: int) -> Extent:
        return (await self.fast_paths.measure(topic, [(share, after)]))[0]

    async def trim(self, topic: str, share: int, position: int, stored_before: float) -> None:
        stream = STREAM_PREFIX + topic
        subject = _subject_of(topic, share)
        since = datetime.fromtimestamp(max(1, stored_before), UTC).isoformat()

        recent = await self._nats.call(f"STREAM.MSG.GET.{stream}", NO_MESSAGE, next_by_subj=subject, start_time=since)
        first_kept = min(position + 1, recent["message"]["seq"]) if recent else position + 1
        await self._nats.call(f"STREAM.PURGE.{stream}", filter=subject, seq=first_kept)

    async def notes(self, pattern: str, limit: int) -> Sequence[Note]:
        if limit and "*" not in pattern:
            return [note for note in await self._note_reads.call(pattern.partition(".")[0], pattern) if note]

        found: dict[str, Note] = {}
        revision = 0
        while len(found) < limit and (note := await get_next(self._nats, pattern, revision)):
            found[note.place] = note
            revision = note.revision or 0

        return list(found.values())

    def scan_notes(self, pattern: str) -> AsyncGenerator[Sequence[Note]]:
        return scan(self._nats, pattern)

    async def notes_at(self, places: Sequence[str]) -> Sequence[Note]:
        return [note for note in await self._read_notes("", places) if note]

    async def _read_notes(self, _kind: str, places: Sequence[str]) -> Sequence[Note | None]:
        return await get_all(self._nats, [{"last_by_subj": NOTE_PREFIX + place} for place in places])

    async def count(self, pattern: str) -> int:
        await self._nats.confirm_notes_leader()
        count, _ = await _measure_subject(self._nats, NOTES_STREAM, NOTE_PREFIX + pattern, 0)
        return count

    async def write(self, notes: Sequence[Note]) -> Sequence[int | None]:
        requests = [_build_write_request(note, self._nats.api) for note in notes]
        responses = await self._nats.request_all(requests)
        if responses and all(map(has_no_responders, responses)):  # so nothing was stored
            await asyncio.sleep(PROPAGATION_SECONDS)
            responses = await self._nats.request_all(requests)

        replies = [self._nats.parse_reply(response, *REVISION_CONFLICTS) for response in responses]
        return [reply.get("seq", note.revision) if reply else None for note, reply in zip(notes, replies, strict=True)]

    async def aclose(self) -> None:
        await self._note_reads.aclose()
        await self._nats.client.close()


class _FastPaths(FastPaths):
    """Reads within the budget, and asks for the state of a stream once for all its partitions."""

    def __init__(self, log: NatsLog, connection: Connection, reader: Reader) -> None:
        super().__init__(log)
        self._nats = connection
        self._reader = reader

    async def read(
        self, topic: str, partition: int, after: int, account: Account, until: float | None
    ) -> Sequence[Record]:
        # Pulls stay short, because only their expiry shows that the consumer and its server still work
        return await self._reader.read(STREAM_PREFIX + topic, _subject_of(topic, partition), after, account)

    async def measure(self, topic: str, positions: Sequence[tuple[int, int]]) -> Sequence[Extent]:
        stream = STREAM_PREFIX + topic
        info = await self._nats.stream_info(stream)
        end = info["state"]["last_seq"]
        now = datetime.fromisoformat(info["ts"]).timestamp()

        return [
            Extent(*await _measure_subject(self._nats, stream, _subject_of(topic, partition), after), end, now)
            if after < end and info["state"]["messages"]
            else Extent(0, None, end, now)
            for partition, after in positions
        ]

    async def find_expired(self, topic: str, partitions: Collection[int], stored_before: float) -> Collection[int]:
        state = (await self._nats.stream_info(STREAM_PREFIX + topic))["state"]
        has_expired = state["messages"] and datetime.fromisoformat(state["first_ts"]).timestamp() <= stored_before
        return partitions if has_expired else ()


class _History(History):
    """Detects that one of reliamq's own streams was truncated or deleted."""

    def __init__(self, connection: Connection, reader: Reader) -> None:
        super().__init__(lambda: connection.interruptions)
        self._nats = connection
        self._reader = reader

    def newest_read(self, topic: str, partition: int) -> int:
        return self._reader.newest_read(STREAM_PREFIX + topic, (_subject_of(topic, partition),))

    async def truncation(self, topic: str, partition: int, position: int, stored_until: int) -> Truncation | None:
        return await find_truncation(
            self._nats, STREAM_PREFIX + topic, [_subject_of(topic, partition)], position, stored_until
        )

    async def exists(self, topic: str) -> bool:
        return bool(await self._nats.stream_info(STREAM_PREFIX + topic, NO_STREAM))


async def _measure_subject(nats: Connection, stream: str, subject: str, after: int) -> tuple[int, float | None]:
    """Return how many messages match a subject after a position, and when the first of them was stored.

    The stream leader reports whether there are any. Only a direct get can count them, and a stale replica may serve
    it, so the count can briefly be too low, but is never wrongly 0.
    """
    first = await nats.call(f"STREAM.MSG.GET.{stream}", NO_MESSAGE, seq=after + 1, next_by_subj=subject)
    if not first:
        return 0, None

    request = json.dumps({"seq": after + 1, "next_by_subj": subject, "batch": 1}).encode()
    (response,) = await nats.request_all([(f"{nats.api}.DIRECT.GET.{stream}", request, None)])
    headers = {} if isinstance(response, Exception) else response.headers or {}
    if "Nats-Time-Stamp" not in headers and headers.get("Status") != "404":
        nats.parse_reply(response)  # raises the error

    count = int(headers.get("Nats-Num-Pending", 0)) + 1
    return count, datetime.fromisoformat(first["message"]["time"]).timestamp()


def _build_write_request(note: Note, api: str) -> Request:
    if not note.content:
        return f"{api}.STREAM.MSG.DELETE.{NOTES_STREAM}", b'{"seq":%d,"no_erase":true}' % (note.revision or 0), None

    condition = None if note.revision is None else {"Nats-Expected-Last-Subject-Sequence": str(note.revision)}
    return NOTE_PREFIX + note.place, note.content, condition
