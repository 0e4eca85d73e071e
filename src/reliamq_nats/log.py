"""JetStream as a `reliamq.logkit.Log`: a stream for each topic, a subject for each share, a stream of notes."""

import json
import time
from collections.abc import AsyncGenerator, Mapping, Sequence
from datetime import UTC, datetime
from functools import partial

from reliamq.logkit import Extent, Note, Record
from reliamq.logkit.history import History, Truncation
from reliamq.spi import ConfigurationError, Foreign
from reliamq_nats import audit
from reliamq_nats.connection import NO_MESSAGE, NO_STREAM, NOTES, Connection, Request
from reliamq_nats.foreign import NatsStream
from reliamq_nats.notes import NOTE, get_all, note_in, scan
from reliamq_nats.records import Reader, headers_of, position_in
from reliamq_nats.settings import NatsSettings
from reliamq_nats.truncation import find_truncation

TOPIC = "reliamq-topic-"
_subject_of = "reliamq.topic.{}.{}".format  # of a topic and a share
EXISTS, CHANGED = 10058, (10071, 10164, 10043, 10057)
MAX_BYTES_REQUIRED = 10113


class NatsLog:
    """See `reliamq.logkit.Log`."""

    atomic = False

    def __init__(self, settings: NatsSettings) -> None:
        self._settings, self._nats = settings, Connection(settings)
        self._reader = Reader(self._nats)
        self.history = _History(self._nats, self._reader)

    @property
    def largest(self) -> int:
        return self._nats.client.max_payload

    def foreign(self, topic: str, foreign: Foreign) -> NatsStream:
        """Return the stream of another program, which uses this log's connection."""
        return NatsStream(self._nats, self._settings, topic, foreign)

    async def create(self, topics: Sequence[str]) -> None:
        # The numbers begin at the present microsecond, so that a stream which is made anew repeats none
        config = {"first_seq": time.time_ns() // 1000, "num_replicas": self._settings.replicas, "allow_direct": True}
        limit = {"max_bytes": self._settings.max_bytes or -1, "discard": "new"}
        streams = {TOPIC + topic: {"subjects": [_subject_of(topic, "*")], **limit} for topic in topics}
        for name, own in {NOTES: {"subjects": [f"{NOTE}>"], "max_msgs_per_subject": 1}, **streams}.items():
            if not await self._nats.call(f"STREAM.INFO.{name}", NO_STREAM):
                await self._create_stream(name, {"name": name, "storage": "file", **config, **own})

    async def _create_stream(self, name: str, config: Mapping[str, object]) -> None:
        """Create a stream. The notes get a size limit only if the account requires one: full notes stop the workers."""
        create = partial(self._nats.call, f"STREAM.CREATE.{name}", EXISTS)
        if await create(MAX_BYTES_REQUIRED, **config) or await self._nats.call(f"STREAM.INFO.{name}", NO_STREAM):
            return

        if self._settings.max_bytes is None:
            raise ConfigurationError(
                f"{self._nats.url}: the account requires a size limit on every stream; "
                "set 'max_bytes', for example with ?max_bytes=1000000000 in the URL"
            )

        await create(**{**config, "max_bytes": self._settings.max_bytes, "discard": "new"})

    async def inspect(self, topic: str) -> Mapping[str, Mapping[str, object]]:
        infos = {name: await self._nats.call(f"STREAM.INFO.{name}", NO_STREAM) for name in (TOPIC + topic, NOTES)}
        streams = {f"stream {name}": audit.values_of(info) for name, info in infos.items()}
        return streams | await audit.servers_of(self._settings, streams.values())

    async def append(self, topic: str, records: Sequence[Record]) -> Sequence[int | Exception]:
        requests = [(_subject_of(topic, one.share), one.body, headers_of(one)) for one in records]
        return [position_in(answer) for answer in await self._nats.ask_all(requests)]

    async def read(self, topic: str, share: int, after: int) -> Sequence[Record]:
        return await self._reader.read(TOPIC + topic, _subject_of(topic, share), after)

    async def measure(self, topic: str, share: int, after: int) -> Extent:
        info = await self._nats.stream_info(TOPIC + topic)
        end, now = info["state"]["last_seq"], datetime.fromisoformat(info["ts"]).timestamp()
        first = await self._first(TOPIC + topic, _subject_of(topic, share), after) if after < end else (0, None)
        return Extent(*first, end, now)

    async def _first(self, stream: str, subject: str, after: int) -> tuple[int, float | None]:
        """Return how many messages match a subject after a position, and when the first of them was stored.

        The leader says whether there are any. Only a direct get can count them, and a stale replica may answer that,
        so the count can be too low for a moment, but is never wrongly 0.
        """
        first = await self._nats.call(f"STREAM.MSG.GET.{stream}", NO_MESSAGE, seq=after + 1, next_by_subj=subject)
        if not first:
            return 0, None

        request = json.dumps({"seq": after + 1, "next_by_subj": subject, "batch": 1}).encode()
        (answer,) = await self._nats.ask_all([(f"{self._nats.api}.DIRECT.GET.{stream}", request, None)])
        headers = {} if isinstance(answer, Exception) else answer.headers or {}
        if "Nats-Time-Stamp" not in headers and headers.get("Status") != "404":
            self._nats.reply_in(answer)  # it raises the error

        count = int(headers.get("Nats-Num-Pending", 0)) + 1
        return count, datetime.fromisoformat(first["message"]["time"]).timestamp()

    async def trim(self, topic: str, share: int, position: int, stored_before: float) -> None:
        stream, subject = TOPIC + topic, _subject_of(topic, share)
        since = datetime.fromtimestamp(max(1, stored_before), UTC).isoformat()
        young = await self._nats.call(f"STREAM.MSG.GET.{stream}", NO_MESSAGE, next_by_subj=subject, start_time=since)
        first_kept = min(position + 1, young["message"]["seq"]) if young else position + 1
        await self._nats.call(f"STREAM.PURGE.{stream}", filter=subject, seq=first_kept)

    async def notes(self, pattern: str, limit: int) -> Sequence[Note]:
        # Only the stream's leader answers these requests, so they see every confirmed write
        get = partial(self._nats.call, f"STREAM.MSG.GET.{NOTES}", NO_STREAM, NO_MESSAGE, next_by_subj=NOTE + pattern)
        found, revision = dict[str, Note](), 0
        while len(found) < limit and (reply := await get(seq=revision + 1)):
            note, revision = note_in(reply), reply["message"]["seq"]
            found[note.place] = note
        return list(found.values())

    def scan_notes(self, pattern: str) -> AsyncGenerator[Sequence[Note], None]:
        return scan(self._nats, pattern)

    async def notes_at(self, places: Sequence[str]) -> Sequence[Note]:
        return [note for note in await get_all(self._nats, [{"last_by_subj": NOTE + one} for one in places]) if note]

    async def count(self, pattern: str) -> int:
        count, _ = await self._first(NOTES, NOTE + pattern, 0)
        return count

    async def write(self, notes: Sequence[Note]) -> Sequence[int | None]:
        answers = await self._nats.ask_all([_request_of(note, self._nats.api) for note in notes])
        replies = [self._nats.reply_in(answer, *CHANGED) for answer in answers]
        return [reply.get("seq", note.revision) if reply else None for note, reply in zip(notes, replies, strict=True)]

    async def aclose(self) -> None:
        await self._nats.client.close()


class _History(History):
    """Tells the kit when one of reliamq's own streams was truncated or deleted."""

    def __init__(self, connection: Connection, reader: Reader) -> None:
        super().__init__(lambda: connection.interruptions)
        self._nats = connection
        self._reader = reader

    def newest_read(self, topic: str, share: int) -> int:
        return self._reader.newest_read(TOPIC + topic, (_subject_of(topic, share),))

    async def truncation(self, topic: str, share: int, position: int, stored_until: int) -> Truncation | None:
        return await find_truncation(self._nats, TOPIC + topic, [_subject_of(topic, share)], position, stored_until)

    async def exists(self, topic: str) -> bool:
        return bool(await self._nats.stream_info(TOPIC + topic, NO_STREAM))


def _request_of(note: Note, api: str) -> Request:
    if not note.content:
        return f"{api}.STREAM.MSG.DELETE.{NOTES}", b'{"seq":%d,"no_erase":true}' % (note.revision or 0), None
    condition = None if note.revision is None else {"Nats-Expected-Last-Subject-Sequence": str(note.revision)}
    return NOTE + note.place, note.content, condition
