"""Writes the headers of records as CloudEvents, and reads records through consumers that acknowledge nothing."""

import asyncio
import json
import re
from functools import lru_cache
from urllib.parse import quote, unquote, unquote_to_bytes

from nats.aio.msg import Msg

from reliamq.logkit import Record
from reliamq.parts.pause import wait_for_event
from reliamq.spi import BrokerUnavailable
from reliamq_nats.connection import Connection

ATTRIBUTE, KEY, NEXT = "ce-", "ce-partitionkey", "$JS.API.CONSUMER.MSG.NEXT"
BATCH, ATTEMPTS, NANOSECONDS = 500, 10, 10**9
_quoted = lru_cache(maxsize=1000)(quote)
_is_plain = re.compile("[!#$&->@-~]*").fullmatch  # others are percent-encoded; "=?" would mislead a mail parser


def headers_of(record: Record) -> dict[str, str]:
    pairs = record.attributes.items()
    headers = {ATTRIBUTE + _quoted(name, safe=""): text if _is_plain(text) else quote(text) for name, text in pairs}
    return headers if record.key is None else {**headers, KEY: quote(record.key)}


class Reader:
    """Reads logs.  A read that goes on where another has ended uses the same consumer."""

    def __init__(self, connection: Connection) -> None:
        self._nats = connection
        self._resting: dict[tuple[str, int], tuple[str, int]] = {}  # a consumer's name, and how many it has delivered

    async def read(self, stream: str, subject: str, after: int) -> list[Record]:
        name, delivered = self._resting.pop((subject, after), ("", 0))
        for attempt in range(ATTEMPTS):
            name = name or await self._new_consumer(stream, subject, after)
            records, status = _records_in(await self._pull(stream, name), subject, delivered)
            if status in ("404", "408") or len(records) == BATCH or (records and status == "409"):
                self._resting[subject, records[-1].position if records else after] = name, delivered + len(records)
            if records or status in ("404", "408"):
                return records
            if status != "503" or attempt == ATTEMPTS // 2:  # the consumer has expired, or its server is gone
                name, delivered = "", 0
            await asyncio.sleep(0.02 * attempt)  # the other servers hear of a new consumer a moment later
        raise BrokerUnavailable(self._nats.url, f"no consumer of stream {stream} answers")

    async def _new_consumer(self, stream: str, subject: str, after: int) -> str:
        config = {"filter_subject": subject, "deliver_policy": "by_start_sequence", "opt_start_seq": after + 1}
        config |= {"ack_policy": "none", "mem_storage": True, "num_replicas": 1, "inactive_threshold": 10 * NANOSECONDS}
        return str((await self._nats.call(f"CONSUMER.CREATE.{stream}", stream_name=stream, config=config))["name"])

    async def _pull(self, stream: str, name: str) -> list[Msg]:
        """Return what a consumer sends for one request.  With ``no_wait`` it waits only for the first message."""
        client, messages, complete = await self._nats.connected(), list[Msg](), asyncio.Event()
        request = {"batch": BATCH, "max_bytes": 2 * client.max_payload, "no_wait": True, "expires": 3 * NANOSECONDS}

        async def hear(message: Msg) -> None:
            messages.append(message)
            if not message.reply or len(messages) == BATCH:
                complete.set()

        with self._nats.reaching():
            inbox = await client.subscribe(client.new_inbox(), cb=hear)
            try:
                await client.publish(f"{NEXT}.{stream}.{name}", json.dumps(request).encode(), inbox.subject)
                await wait_for_event(complete, 4)  # a second longer than the request lasts
            finally:
                if client.is_connected:
                    await inbox.unsubscribe()
        return messages


def _records_in(messages: list[Msg], subject: str, delivered: int) -> tuple[list[Record], str]:
    """Return the records that follow without a gap, and the status that ends the batch; empty if something got lost."""
    records, share = list[Record](), int(subject.rpartition(".")[2])
    for expected, message in enumerate(messages, delivered + 1):
        if not message.reply:
            return records, (message.headers or {}).get("Status", "")
        tokens = message.reply.split(".")
        position, number = tokens[5:7] if len(tokens) == 9 else tokens[7:9]
        if int(number) != expected:
            break
        records.append(_record_of(message, share, int(position)))
    return records, ""


def _record_of(message: Msg, share: int, position: int) -> Record:
    headers = message.headers or {}
    key = headers.pop(KEY, None)
    attributes = {name.removeprefix(ATTRIBUTE): text for name, text in headers.items()}
    if "%" in "".join([*attributes, *attributes.values()]):
        attributes = {unquote(name): unquote(text) for name, text in attributes.items()}
    return Record(share, None if key is None else unquote_to_bytes(key), attributes, message.data, position)
