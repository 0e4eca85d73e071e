"""The temporary file in which a backfill keeps past messages."""

from __future__ import annotations

from contextlib import closing
from dataclasses import fields, replace
from datetime import datetime

import pytest

from reliamq.history.tracking.spool import MessageList, ReferenceList, Spool
from reliamq.spi import CLAIM_BYTES, Message

TIME = datetime.fromisoformat("2026-03-01T12:00:00.123456+05:30")
PLAIN = Message("orders", b"", "plain", "Order", "shop", TIME)


def test_a_message_comes_back_unchanged_and_once() -> None:
    odd = "é\x00\udcff"
    full = Message("other", b"\x00\xff", odd, odd, odd, TIME.replace(year=1), b"", odd, 2**70, "late", {odd: odd})
    assert all(getattr(full, field.name) != getattr(PLAIN, field.name) for field in fields(Message))

    with closing(Spool()) as spool:
        messages = MessageList(spool)
        for at, message in enumerate([full, full, PLAIN]):
            messages.add(message, at)

        assert list(messages.pages()) == [[(0, 0, full), (1, 2, PLAIN)]]


@pytest.mark.anyio
async def test_chosen_messages_are_loaded_in_order_and_in_batches_of_a_limited_size() -> None:
    with closing(Spool()) as spool:
        messages = MessageList(spool)
        for message_id in "abcd":
            messages.add(replace(PLAIN, id=message_id, body=bytes(CLAIM_BYTES // 2)), 0.0)

        chosen = ReferenceList(spool)
        for references in ([(3, "d"), (0, "a")], [], [(2, "c"), (3, "d")]):
            chosen.extend(references)

        (page,) = chosen.pages()
        assert len(chosen) == 3
        assert [list(batch) async for batch in messages.load(page)] == [[0, 2], [3]]
