"""Lets messages wait for a late retry (after more than 30 seconds) in queues of their own, called the ladder.

Each queue of the ladder holds a message for twice as long as the queue below it.  The routing key of a message is its
waiting time, as binary digits of seconds: for each queue, a digit says whether the message waits there or skips it.  So
all messages in one queue wait equally long, and none that is due is stuck behind one that is not.

The broker removes a message from a queue only when the next queue has it (dead-letter strategy at-least-once).  So
each message that the ladder took comes back to the queue of its group, with its attempts and no earlier than asked.  If
that queue has been deleted, the message becomes a dead letter.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta

from reliamq.parts.attempts import Attempts
from reliamq.spi import DeadLetterRecord, Message
from reliamq_rabbitmq.catalog.dead_letters import headers_of_dead
from reliamq_rabbitmq.catalog.names import OR_DIES, STEPS, WAITS_FOR, YES, delay_step
from reliamq_rabbitmq.catalog.topology import open_topology
from reliamq_rabbitmq.settings import RabbitmqSettings
from reliamq_rabbitmq.wire.attempts import headers_of_attempts
from reliamq_rabbitmq.wire.channel import Channel, Fate
from reliamq_rabbitmq.wire.frames import Outgoing, media_type

__all__ = ["LONGEST", "Ladder", "Postponement"]

LONGEST = timedelta(seconds=(1 << STEPS) - 1)
"""97 days.  If a message must wait longer, it waits for the rest of the time in its own queue."""
POSTPONE_SECONDS = 10.0
GONE = "its group or queue was deleted while it waited for a late retry"


@dataclass(frozen=True, slots=True)
class Postponement:
    """A message that must wait for its retry elsewhere.  queue: the queue to which it then comes back."""

    message: Message
    group: str
    queue: str
    attempts: Attempts
    delay: timedelta


class Ladder:
    """Moves messages of one worker to queues where they wait for their retry.  is_declared: it has needed them."""

    def __init__(self, writer: Channel, settings: RabbitmqSettings) -> None:
        self._writer, self._settings = writer, settings
        self.is_declared = False

    async def postpone(self, postponements: Sequence[Postponement]) -> Sequence[bool]:
        """Store copies in the queues where messages wait, and return for each whether it will certainly come back."""
        if await self._writer.is_blocked():  # the broker would store the copies all the same when it has room again
            return [False] * len(postponements)
        if not self.is_declared:
            async with open_topology(self._writer.connection, self._settings) as topology:
                await topology.ladder()
            self.is_declared = True
        room = self._writer.header_room
        outgoing = [_outgoing(one, room) for one in postponements]
        fitting = [one for one in outgoing if len(one.headers) <= room]
        # Cancelled here: some messages may come back all the same
        fates = iter(await self._writer.publish(fitting, deadline=time.monotonic() + POSTPONE_SECONDS))
        return [len(one.headers) <= room and next(fates) is Fate.CONFIRMED for one in outgoing]


def _outgoing(one: Postponement, room: int) -> Outgoing:
    seconds = int(min(one.delay, LONGEST).total_seconds())  # the rest of a second it waits in its own queue
    now = time.time()
    attempts = headers_of_attempts(replace(one.attempts, due=now + one.delay.total_seconds()), at=now + seconds)
    dead = DeadLetterRecord(
        message=one.message,
        group=one.group,
        handler="",
        reason=GONE,
        traceback="",
        attempts=one.attempts.failures + one.attempts.crashes,
        died_at=datetime.fromtimestamp(now + seconds, UTC),
        position=one.queue,
    )
    headers = headers_of_dead(dead, room, [(OR_DIES, YES), (WAITS_FOR, one.queue), *attempts.items()])
    routing_key = ".".join(f"{seconds:0{STEPS}b}")
    return Outgoing(delay_step(STEPS - 1), routing_key, media_type(one.message.content_type), headers, one.message.body)
