"""Reads a stream one message at a time, which is slow but needs no consumer."""

import asyncio
from base64 import b64decode
from datetime import datetime

from nats.aio.msg import Msg

from reliamq_nats.connection import NO_MESSAGE, Connection

POLL_SECONDS = 0.25
POLLS = 12
MAX_MESSAGES = 100


async def poll(nats: Connection, stream: str, subject: str, after: int, max_bytes: int) -> dict[int, Msg]:
    """Return the next messages of a subject by sequence number, or nothing if none arrives within a few seconds."""
    for _ in range(POLLS):
        if messages := await _stored_after(nats, stream, subject, after, max_bytes):
            return messages
        await asyncio.sleep(POLL_SECONDS)

    return {}


async def _stored_after(nats: Connection, stream: str, subject: str, after: int, max_bytes: int) -> dict[int, Msg]:
    messages: dict[int, Msg] = {}
    size = 0
    while len(messages) < MAX_MESSAGES and size < max_bytes:
        reply = await nats.call(f"STREAM.MSG.GET.{stream}", NO_MESSAGE, seq=after + 1, next_by_subj=subject)
        if not reply:
            break

        stored = reply["message"]
        after = stored["seq"]
        body = b64decode(stored.get("data", ""))
        headers = await nats.client.parse_headers(b64decode(stored.get("hdrs", "")))
        # A consumer's delivery has its sequence number and timestamp in the reply subject
        metadata = f"$JS.ACK.{stream}.none.1.{after}.0.{parse_nanoseconds(stored['time'])}.0"
        messages[after] = Msg(nats.client, stored["subject"], metadata, body, headers)
        size += len(body)

    return messages


def parse_nanoseconds(timestamp: str) -> int:
    """Convert an RFC 3339 timestamp in UTC without losing the digits that `datetime` cannot hold."""
    seconds, _, fraction = timestamp.removesuffix("Z").partition(".")
    return int(datetime.fromisoformat(f"{seconds}Z").timestamp()) * 10**9 + int(fraction.ljust(9, "0"))
