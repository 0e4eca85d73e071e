"""Writes the headers of records as CloudEvents, and reads records through consumers that acknowledge nothing."""

import asyncio
import json
import logging
import re
from collections.abc import Iterable, Sequence
from functools import lru_cache
from typing import Any
from urllib.parse import quote, quote_from_bytes, unquote, unquote_to_bytes

from nats.aio.msg import Msg
from pydantic_core import from_json

from reliamq.logkit import Record, Refused
from reliamq.parts.pause import wait_for_event
from reliamq.spi import BrokerUnavailable, RejectionReason
from reliamq.spi.messages import is_structured
from reliamq_nats.connection import Connection
from reliamq_nats.polling import poll

logger = logging.getLogger("reliamq.nats")
ATTRIBUTE, KEY = "ce-", "ce-partitionkey"
TOO_MANY_CONSUMERS = 10026
BATCH, ATTEMPTS, NANOSECONDS = 500, 10, 10**9
FULL, TOO_LARGE = re.compile("maximum (bytes|messages)|insufficient|resource limits"), re.compile("exceeds maximum")
_is_plain = re.compile("[!#$&->@-~]*").fullmatch  # others are percent-encoded; "=?" would mislead a mail parser
NOT_ATTRIBUTES = ("header-", "reliamq-")
"""The user's headers and reliamq's own get no prefix, because their names are not valid for CloudEvents attributes."""
_QUOTED_STRING = re.compile(r'"((?:[^"\\]|\\.)*)"')


def headers_of(record: Record) -> dict[str, str]:
    texts: Iterable[str] = record.attributes.values()
    if not _is_plain("".join(texts)):
        texts = [text if _is_plain(text) else quote(text) for text in texts]
    headers = dict(zip(_names_of(*record.attributes), texts, strict=True))
    if record.key is not None:
        headers[KEY] = quote_from_bytes(record.key)
    return headers


@lru_cache(maxsize=64)
def _names_of(*attributes: str) -> Sequence[str]:
    return [("" if name.startswith(NOT_ATTRIBUTES) else ATTRIBUTE) + quote(name, safe="") for name in attributes]


def decode_value(text: str) -> str:
    """Decode a header value as the CloudEvents binding specifies: first the double quotes, then percent-encoding."""
    return unquote(_without_quotes(text))


def _without_quotes(text: str) -> str:
    quoted = _QUOTED_STRING.fullmatch(text) if text.startswith('"') else None
    return text if quoted is None else re.sub(r"\\(.)", r"\1", quoted[1])


class Reader:
    """Reads logs.  A read that goes on where another has ended uses the same consumer."""

    def __init__(self, connection: Connection) -> None:
        self._nats = connection
        # Each consumer's name, and how many messages it has delivered. Several groups can be at the same position.
        self._resting: dict[object, list[tuple[str, int]]] = {}
        self._batch = BATCH
        self._polled = set[str]()
        self._newest: dict[tuple[str, tuple[str, ...]], int] = {}

    def newest_read(self, stream: str, subjects: tuple[str, ...]) -> int:
        """Return the latest storage time in the last batch that was read, in Unix nanoseconds."""
        return self._newest.get((stream, subjects), 0)

    async def read(self, stream: str, subject: str, after: int) -> list[Record]:
        """Return the next records of one of reliamq's own logs."""
        share, messages = int(subject.rpartition(".")[2]), await self.messages(stream, (subject,), after)
        return [_record_of(message, share, position) for position, message in messages.items()]

    async def messages(self, stream: str, subjects: tuple[str, ...], after: int) -> dict[int, Msg]:
        """Return the next messages of a stream by their sequence numbers.  subjects: patterns; empty: all."""
        found = await self._fetch(stream, subjects, after)
        if found:
            # After a change of leader, the clock may have gone back, so the last message need not be the latest
            self._newest[stream, subjects] = max(int(numbers_of(message)[2]) for message in found.values())
        return found

    async def _fetch(self, stream: str, subjects: tuple[str, ...], after: int) -> dict[int, Msg]:
        name, delivered = self._take_consumer((stream, subjects, after))
        for attempt in range(ATTEMPTS):
            if attempt or not name:  # the stream's leader may have changed, although this connection has not
                self._nats.interruptions += 1
            if not name:
                can_poll = len(subjects) <= 1
                consumer = await self.new_consumer(stream, subjects, after, *[TOO_MANY_CONSUMERS] if can_poll else [])
                if not consumer:
                    return await self._poll(stream, subjects[0] if subjects else ">", after)

                name = consumer["name"]
                self._batch = min(BATCH, consumer["config"].get("max_batch") or BATCH)  # the server's max_request_batch

            found, status = _without_gap(await self._pull(stream, name), delivered)
            if status in ("404", "408") or len(found) == self._batch or (found and status == "409"):
                idle = self._resting.setdefault((stream, subjects, max(found, default=after)), [])
                idle.append((name, delivered + len(found)))
            if found or status in ("404", "408"):
                return found
            if status != "503" or attempt == ATTEMPTS // 2:  # the consumer has expired, or its server is gone
                name, delivered = "", 0
            await asyncio.sleep(0.02 * attempt)  # the other servers hear of a new consumer a moment later
        raise BrokerUnavailable(self._nats.url, f"no consumer of stream {stream} answers")

    def _take_consumer(self, position: object) -> tuple[str, int]:
        """Return an idle consumer at a position and its delivery count. The name is empty if there is none."""
        idle = self._resting.pop(position, [("", 0)])
        if len(idle) > 1:
            self._resting[position] = idle[:-1]
        return idle[-1]

    async def _poll(self, stream: str, subject: str, after: int) -> dict[int, Msg]:
        if stream not in self._polled:
            self._polled.add(stream)
            logger.warning(
                "stream %s has reached max_consumers, so some partitions are polled, which is slower; "
                "allow at least one consumer for each partition of each group",
                stream,
            )

        return await poll(self._nats, stream, subject, after)

    async def new_consumer(self, stream: str, subjects: Sequence[str], after: int, *expected: int) -> dict[str, Any]:
        """Make a consumer that ends by itself, and describe it.  expected: codes of errors that return nothing."""
        config: dict[str, object] = {"deliver_policy": "by_start_sequence", "opt_start_seq": after + 1}
        config |= {"filter_subject": subjects[0]} if len(subjects) == 1 else {"filter_subjects": subjects}
        config |= {"ack_policy": "none", "mem_storage": True, "num_replicas": 1, "inactive_threshold": 10 * NANOSECONDS}
        return await self._nats.call(f"CONSUMER.CREATE.{stream}", *expected, stream_name=stream, config=config)

    async def _pull(self, stream: str, name: str) -> list[Msg]:
        """Return what a consumer sends for one request.  With `no_wait` it waits only for the first message."""
        client, messages, complete = await self._nats.connected(), list[Msg](), asyncio.Event()
        batch = self._batch
        subject = f"{self._nats.api}.CONSUMER.MSG.NEXT.{stream}.{name}"
        request = {"batch": batch, "max_bytes": 2 * client.max_payload, "no_wait": True, "expires": 3 * NANOSECONDS}

        async def hear(message: Msg) -> None:
            messages.append(message)
            if not message.reply or len(messages) == batch:
                complete.set()

        with self._nats.reaching():
            inbox = await client.subscribe(client.new_inbox(), cb=hear)
            try:
                await client.publish(subject, json.dumps(request).encode(), inbox.subject)
                await wait_for_event(complete, 4)  # a second longer than the request lasts
            finally:
                if client.is_connected:
                    await inbox.unsubscribe()
        return messages


def numbers_of(message: Msg) -> list[str]:
    """Return a message's sequence in its stream, its sequence in its consumer, and when it was stored (nanoseconds)."""
    tokens = message.reply.split(".")
    return tokens[5:8] if len(tokens) == 9 else tokens[7:10]


def _without_gap(messages: list[Msg], delivered: int) -> tuple[dict[int, Msg], str]:
    """Return the messages that follow without a gap, and the status that ends the batch; empty if one got lost."""
    found = dict[int, Msg]()
    for expected, message in enumerate(messages, delivered + 1):
        if not message.reply:
            return found, (message.headers or {}).get("Status", "")
        position, number, _ = numbers_of(message)
        if int(number) != expected:
            break
        found[int(position)] = message
    return found, ""


def _record_of(message: Msg, share: int, position: int) -> Record:
    headers = message.headers or {}
    key = headers.pop(KEY, None)
    texts: Iterable[str] = headers.values()
    joined = "".join(texts)
    if "%" in joined or '"' in joined:
        texts = map(decode_value, texts)

    attributes = dict(zip(_attributes_of(*headers), texts, strict=True))
    if "content-type" in attributes and is_structured(attributes["content-type"]):
        attributes["datacontenttype"] = attributes["content-type"]

    key_bytes = None if key is None else unquote_to_bytes(_without_quotes(key))
    return Record(share, key_bytes, attributes, message.data, position)


@lru_cache(maxsize=64)  # few, because other programs may write names of any length
def _attributes_of(*names: str) -> Sequence[str]:
    return [
        "content-type" if name.lower() == "content-type" else unquote(name.removeprefix(ATTRIBUTE)) for name in names
    ]


def position_in(answer: Msg | Exception) -> int | Exception:
    """Return the position of a stored record, Refused if it is certainly not stored, or else the error."""
    if isinstance(answer, Exception):
        return answer
    if not answer.data:
        return Refused(RejectionReason.UNAVAILABLE, "no server takes messages for the topic's stream now")
    if "error" not in (reply := from_json(answer.data)):
        return int(reply["seq"])
    said = f"JetStream says: {reply['error'].get('description')}"
    if FULL.search(said):
        return Refused(RejectionReason.STORAGE_FULL, f"{said}; raise the limit, or wait until finished messages go")
    return Refused(RejectionReason.TOO_LARGE, said) if TOO_LARGE.search(said) else RuntimeError(said)
