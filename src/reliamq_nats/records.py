"""Encodes records as binary CloudEvents, and reads them through ephemeral pull consumers with `AckNone`."""

import asyncio
import json
import logging
import re
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import asynccontextmanager
from functools import lru_cache
from typing import Any
from urllib.parse import quote, quote_from_bytes, unquote, unquote_to_bytes

from nats.aio.msg import Msg
from pydantic_core import from_json

from reliamq.logkit import Record, Refused
from reliamq.parts.pause import wait_for_event
from reliamq.runtime.read_ahead import Account
from reliamq.spi import BrokerUnavailable, RejectionReason
from reliamq.spi.messages import is_structured
from reliamq_nats.connection import Connection
from reliamq_nats.polling import poll

logger = logging.getLogger("reliamq.nats")

ATTRIBUTE_PREFIX = "ce-"
KEY_HEADER = "ce-partitionkey"
TOO_MANY_CONSUMERS = 10026  # a JetStream error code
PULL_BATCH_SIZE = 500
PULL_ATTEMPTS = 10
FIRST_PULL_BYTES = 16 * 2**10
"""Limits a new consumer, because its share of the budget shrinks while the worker acquires more partitions."""
WAITING_PULL_DIVISOR = 12
"""All waiting pulls may be answered at once, so together they ask for only this fraction of the budget."""
MAX_BACKLOG_PULLS = 4
KEEPALIVE_SECONDS = 3.0
INACTIVE_SECONDS = 10
"""The server deletes a consumer after this time without a pull."""
NANOSECONDS = 10**9
STORAGE_FULL_ERROR = re.compile("maximum (bytes|messages)|insufficient|resource limits")
TOO_LARGE_ERROR = re.compile("exceeds maximum")

# Other values are percent-encoded. The client's MIME header parser would take "=?" for an encoded word.
_is_plain = re.compile("[!#$&->@-~]*").fullmatch
NOT_ATTRIBUTES = ("header-", "reliamq-")
"""The user's headers and reliamq's own get no prefix, because their names are not valid for CloudEvents attributes."""
_QUOTED_STRING = re.compile(r'"((?:[^"\\]|\\.)*)"')


def encode_headers(record: Record) -> dict[str, str]:
    texts: Iterable[str] = record.attributes.values()
    if not _is_plain("".join(texts)):
        texts = [text if _is_plain(text) else quote(text) for text in texts]

    headers = dict(zip(_header_names(*record.attributes), texts, strict=True))
    if record.key is not None:
        headers[KEY_HEADER] = quote_from_bytes(record.key)
    return headers


@lru_cache(maxsize=64)
def _header_names(*attributes: str) -> Sequence[str]:
    return [("" if name.startswith(NOT_ATTRIBUTES) else ATTRIBUTE_PREFIX) + quote(name, safe="") for name in attributes]


def decode_value(text: str) -> str:
    """Decode a header value as the CloudEvents binding specifies: first the double quotes, then percent-encoding."""
    return unquote(_without_quotes(text))


def _without_quotes(text: str) -> str:
    quoted = _QUOTED_STRING.fullmatch(text) if text.startswith('"') else None
    return text if quoted is None else re.sub(r"\\(.)", r"\1", quoted[1])


class Reader:
    """Reads streams. A read that continues where another ended reuses its consumer."""

    def __init__(self, connection: Connection) -> None:
        self._nats = connection
        # The name and delivery count of idle consumers, by position. Several groups can be at the same position.
        self._idle_consumers: dict[object, list[tuple[str, int]]] = {}
        self._batch = PULL_BATCH_SIZE
        self._backlog_pulls = asyncio.Semaphore(MAX_BACKLOG_PULLS)
        self._polled = set[str]()
        self._newest: dict[tuple[str, tuple[str, ...]], int] = {}

    def newest_read(self, stream: str, subjects: tuple[str, ...]) -> int:
        """Return the latest storage time in the last batch that was read, in Unix nanoseconds."""
        return self._newest.get((stream, subjects), 0)

    async def read(self, stream: str, subject: str, after: int, account: Account | None = None) -> list[Record]:
        """Return the next records of one of reliamq's own logs."""
        partition = int(subject.rpartition(".")[2])
        messages = await self.messages(stream, (subject,), after, account)
        return [_decode_record(message, partition, position) for position, message in messages.items()]

    async def messages(
        self, stream: str, subjects: tuple[str, ...], after: int, account: Account | None = None
    ) -> dict[int, Msg]:
        """Return the next messages of a stream by sequence number.

        Args:
            stream: The name of the stream.
            subjects: The subject filters. If empty, all subjects are read.
            after: The sequence number after which to read.
            account: Limits the size of the result. The first message is returned whatever its size.
        """
        found = await self._fetch(stream, subjects, after, account)
        if found:
            # After a change of leader, the clock may have gone back, so the last message need not be the latest
            self._newest[stream, subjects] = max(int(parse_metadata(message)[2]) for message in found.values())
        return found

    async def _fetch(
        self, stream: str, subjects: tuple[str, ...], after: int, account: Account | None
    ) -> dict[int, Msg]:
        name, delivered = self._take_consumer((stream, subjects, after))
        for attempt in range(PULL_ATTEMPTS):
            if attempt or not name:  # the stream's leader may have changed, although this connection has not
                self._nats.interruptions += 1
            if not name:
                can_poll = len(subjects) <= 1
                tolerated = [TOO_MANY_CONSUMERS] if can_poll else []
                consumer = await self.create_consumer(stream, subjects, after, *tolerated)
                if not consumer:
                    return await self._poll(stream, subjects[0] if subjects else ">", after, self._max_bytes(account))

                name = consumer["name"]
                server_limit = consumer["config"].get("max_batch")  # from the server's max_request_batch
                self._batch = min(PULL_BATCH_SIZE, server_limit or PULL_BATCH_SIZE)

            # Statuses: 404 no messages, 408 request expired, 409 max_bytes reached or a conflict, 503 no responders
            messages, batch = await self._pull_within(account, stream, name, is_first=not delivered)
            found, status = _without_gap(messages, delivered)
            if status in ("404", "408") or len(found) == batch or (found and status == "409"):
                idle = self._idle_consumers.setdefault((stream, subjects, max(found, default=after)), [])
                idle.append((name, delivered + len(found)))
            if found or status in ("404", "408"):
                return found

            if status != "503" or attempt == PULL_ATTEMPTS // 2:  # the consumer has expired, or its server is down
                name = ""
                delivered = 0
            await asyncio.sleep(0.02 * attempt)  # a new consumer takes a moment to propagate to the other servers

        raise BrokerUnavailable(self._nats.url, f"no consumer of stream {stream} responds")

    async def _pull_within(
        self, account: Account | None, stream: str, name: str, *, is_first: bool
    ) -> tuple[list[Msg], int]:
        """Return a consumer's next messages, and how many were requested.

        Heartbeats share the connection, and wait behind all requested messages. So the pull that may wait is small, and
        only a few consumers at a time fetch the backlog that it has revealed.
        """
        batch = self._batch
        if account is None:
            return await self._pull(stream, name, batch, self._max_bytes(None)), batch

        share = FIRST_PULL_BYTES if is_first else account.even_share // WAITING_PULL_DIVISOR + 1
        messages = await self._pull(stream, name, batch, min(share, self._max_bytes(account)))
        found = messages[:-1]
        if not _exceeds_max_bytes(messages) or len(found) == batch or (found and 2 * share > self._max_bytes(account)):
            return messages, batch

        with account.reserving(share if found else 0):
            async with self._backlog_slot(stream, name) as is_alive:
                if not is_alive:
                    return found, batch
                with account.reserving(max_bytes := min(self._max_bytes(account), account.even_share)):
                    messages = found + await self._pull(stream, name, batch - len(found), max_bytes)
                if _exceeds_max_bytes(messages[:1]):
                    return await self._pull(stream, name, 1, self._max_bytes(None)), 1

        return messages, batch

    @asynccontextmanager
    async def _backlog_slot(self, stream: str, name: str) -> AsyncIterator[bool]:
        """Wait for a slot, and keep the consumer from expiring meanwhile. Yield False if it no longer responds."""
        slot = asyncio.create_task(self._backlog_pulls.acquire())
        try:
            is_alive = True
            while is_alive and not (await asyncio.wait([slot], timeout=KEEPALIVE_SECONDS))[0]:
                is_alive = _exceeds_max_bytes(await self._pull(stream, name, 1, 1))  # no message fits
            yield is_alive
        finally:
            if not slot.cancel():
                self._backlog_pulls.release()

    def _max_bytes(self, account: Account | None) -> int:
        largest = 2 * self._nats.client.max_payload
        return largest if account is None else max(1, min(account.room, largest))

    def _take_consumer(self, position: object) -> tuple[str, int]:
        """Return an idle consumer at a position and its delivery count. The name is empty if there is none."""
        idle = self._idle_consumers.pop(position, [("", 0)])
        if len(idle) > 1:
            self._idle_consumers[position] = idle[:-1]
        return idle[-1]

    async def _poll(self, stream: str, subject: str, after: int, max_bytes: int) -> dict[int, Msg]:
        if stream not in self._polled:
            self._polled.add(stream)
            logger.warning(
                "stream %s has reached max_consumers, so some partitions are polled, which is slower; "
                "allow at least one consumer for each partition of each group",
                stream,
            )

        return await poll(self._nats, stream, subject, after, max_bytes)

    async def create_consumer(self, stream: str, subjects: Sequence[str], after: int, *expected: int) -> dict[str, Any]:
        """Create an ephemeral consumer, and return its info. The result is empty for an `expected` error code."""
        config = {
            "deliver_policy": "by_start_sequence",
            "opt_start_seq": after + 1,
            **({"filter_subject": subjects[0]} if len(subjects) == 1 else {"filter_subjects": subjects}),
            "ack_policy": "none",
            "mem_storage": True,
            "num_replicas": 1,
            "inactive_threshold": INACTIVE_SECONDS * NANOSECONDS,
        }
        return await self._nats.call(f"CONSUMER.CREATE.{stream}", *expected, stream_name=stream, config=config)

    async def _pull(self, stream: str, name: str, batch: int, max_bytes: int) -> list[Msg]:
        """Send one pull request, and return its messages. With `no_wait`, the server waits only for the first."""
        client = await self._nats.connected()
        messages: list[Msg] = []
        complete = asyncio.Event()
        subject = f"{self._nats.api}.CONSUMER.MSG.NEXT.{stream}.{name}"
        request = {"batch": batch, "max_bytes": max_bytes, "no_wait": True, "expires": 3 * NANOSECONDS}

        async def on_message(message: Msg) -> None:
            messages.append(message)
            if not message.reply or len(messages) == batch:
                complete.set()

        with self._nats.translate_errors():
            inbox = await client.subscribe(client.new_inbox(), cb=on_message)
            try:
                await client.publish(subject, json.dumps(request).encode(), inbox.subject)
                await wait_for_event(complete, 4)  # one second after the request expires
            finally:
                if client.is_connected:
                    await inbox.unsubscribe()

        return messages


def parse_metadata(message: Msg) -> list[str]:
    """Return a delivery's stream sequence, consumer sequence and timestamp (nanoseconds) from its reply subject."""
    tokens = message.reply.split(".")
    return tokens[5:8] if len(tokens) == 9 else tokens[7:10]


def _exceeds_max_bytes(messages: Sequence[Msg]) -> bool:
    """Return whether a pull has ended because the next message would exceed its `max_bytes`."""
    status = messages[-1].headers if messages and not messages[-1].reply else None
    return "Exceeds MaxBytes" in (status or {}).get("Description", "")


def _without_gap(messages: list[Msg], delivered: int) -> tuple[dict[int, Msg], str]:
    """Return the messages up to the first gap, and the status that ended the batch (empty after a gap)."""
    found: dict[int, Msg] = {}
    for expected, message in enumerate(messages, delivered + 1):
        if not message.reply:
            return found, (message.headers or {}).get("Status", "")

        position, number, _ = parse_metadata(message)
        if int(number) != expected:
            break
        found[int(position)] = message

    return found, ""


def _decode_record(message: Msg, partition: int, position: int) -> Record:
    headers = message.headers or {}
    key = headers.pop(KEY_HEADER, None)
    texts: Iterable[str] = headers.values()
    joined = "".join(texts)
    if "%" in joined or '"' in joined:
        texts = map(decode_value, texts)

    attributes = dict(zip(_attribute_names(*headers), texts, strict=True))
    if "content-type" in attributes and is_structured(attributes["content-type"]):
        attributes["datacontenttype"] = attributes["content-type"]

    key_bytes = None if key is None else unquote_to_bytes(_without_quotes(key))
    return Record(partition, key_bytes, attributes, message.data, position)


@lru_cache(maxsize=64)  # small, because external publishers may use names of any length
def _attribute_names(*names: str) -> Sequence[str]:
    return [
        "content-type" if name.lower() == "content-type" else unquote(name.removeprefix(ATTRIBUTE_PREFIX))
        for name in names
    ]


def parse_pub_ack(response: Msg | Exception) -> int | Exception:
    """Return a published record's position, `Refused` if it is certainly not stored, or else the error."""
    if isinstance(response, Exception):
        return response
    if not response.data:
        return Refused(RejectionReason.UNAVAILABLE, "no server currently accepts messages for the topic's stream")

    reply = from_json(response.data)
    if "error" not in reply:
        return int(reply["seq"])

    detail = f"JetStream reports: {reply['error'].get('description')}"
    if STORAGE_FULL_ERROR.search(detail):
        fix = "raise the limit, or wait until acknowledged messages are deleted"
        return Refused(RejectionReason.STORAGE_FULL, f"{detail}; {fix}")
    if TOO_LARGE_ERROR.search(detail):
        return Refused(RejectionReason.TOO_LARGE, detail)
    return RuntimeError(detail)
