"""Lets people look at the dead letters of an application, deliver their messages again, or remove them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace

from reliamq.spi import Confirmation, DeadLetterRecord, DeadLetters, Message, return_topic

__all__ = ["FOREIGN", "DeadLetterDesk"]

TOGETHER, PARTS = 100, 20
"""Dead letters are removed in batches of at least 100, and in 20 batches at most, because a broker may read all dead
letters to find one.
"""
FOREIGN = "reliamq-foreign"
"""The header of a dead letter from another program's topic, to which no replay may write (C13)."""
Publish = Callable[[Message], Awaitable[Confirmation]]


class DeadLetterDesk:
    """Lists, replays and drops dead letters.  publish: sends a message, and raises an error if it is not confirmed."""

    def __init__(self, dead_letters: DeadLetters, publish: Publish) -> None:
        self._dead_letters, self._publish = dead_letters, publish

    async def list(
        self, *, topic: str | None = None, group: str | None = None, limit: int = 100
    ) -> Sequence[DeadLetterRecord]:
        """Return up to ``limit`` dead letters of a topic and a group, oldest first.  None: of all topics or groups."""
        return await self._dead_letters.find(topic=topic, group=group, limit=limit)

    async def show(self, message_id: str) -> Sequence[DeadLetterRecord]:
        """Return the dead letters of one message: one for each group that gave the message up."""
        return await self._dead_letters.find(message_id=message_id)

    async def replay(self, records: Sequence[DeadLetterRecord]) -> int:
        """Deliver messages again, with the same ids, to the groups that gave them up.  Return how many.

        A dead letter is removed after its replay is confirmed (C5).
        Raises Rejected or Unconfirmed if a message is not confirmed.  Its dead letter and all later dead letters stay.
        If it is cancelled or the broker fails, some replayed ones may stay.  Replaying them again is safe (I1).
        """
        size = max(TOGETHER, -(-len(records) // PARTS))
        for start in range(0, len(records), size):
            confirmed: list[DeadLetterRecord] = []
            try:
                for record in records[start : start + size]:
                    await self._publish(_to_replay(record))
                    confirmed.append(record)
            finally:
                await self._dead_letters.remove(confirmed)
        return len(records)

    async def drop(self, records: Sequence[DeadLetterRecord]) -> int:
        """Remove dead letters for good, without a replay.  Return how many of them still existed."""
        return await self._dead_letters.remove(records)


def _to_replay(record: DeadLetterRecord) -> Message:
    message = replace(record.message, only_group=record.group)
    if FOREIGN not in message.headers:
        return message
    headers = {name: value for name, value in message.headers.items() if name != FOREIGN}
    return replace(message, topic=return_topic(message.topic), headers=headers)
