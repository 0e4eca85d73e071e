"""Consumes the stream of another program as one share, without adding or removing an entry (C13)."""

from __future__ import annotations

import logging
import time
from collections.abc import AsyncIterator, Collection, Hashable, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import replace
from datetime import timedelta
from typing import Any, cast

from reliamq.parts.attempts import Attempts
from reliamq.parts.shares import PostponingSubscription, Receipt, present
from reliamq.spi import NO_FOREIGN, BrokerUnavailable, Foreign, Message, return_topic
from reliamq_redis.audit import rules
from reliamq_redis.audit.questions import Questions
from reliamq_redis.audit.topic import read_stream, unread_entries
from reliamq_redis.catalog.names import ShareKeys, foreign_facts, slot_of
from reliamq_redis.catalog.topics import TopicFacts, declare_topic, read_facts
from reliamq_redis.consuming.membership import Membership
from reliamq_redis.consuming.share import StreamShare
from reliamq_redis.consuming.subscription import RIGHTS, RedisSubscription, open_subscription
from reliamq_redis.consuming.window import Held
from reliamq_redis.scripts import script
from reliamq_redis.settings import RedisSettings
from reliamq_redis.wire.errors import FAILURES, said
from reliamq_redis.wire.pipe import Pipes, Unfinished, open_pipes
from reliamq_redis.wire.records import fields_of, text_of
from reliamq_redis.wire.servers import Servers

__all__ = ["open_any_subscription"]

logger = logging.getLogger("reliamq.redis")
POSTPONE = script("postpone")
LOG_SECONDS = 60.0


class ForeignMembership(Membership):
    """Takes and hands over the stream of another program, and says when its owner has removed unread entries."""

    def __init__(self, settings: RedisSettings, topic: str, group: str, lease: float, foreign: Foreign) -> None:
        super().__init__(settings, topic, group, lease)
        self.foreign, self._looks_at = foreign, 0.0

    async def _prepare(self, servers: Servers) -> int:
        return 1

    async def _check_topic(self, servers: Servers) -> None:
        """Look for removed entries.  The first look comes before the group reads on, which would hide the gap."""
        await self._restore_facts(servers)
        if time.monotonic() < self._looks_at:
            return
        consumers = ShareKeys(self._topic, 0, self._group, foreign=True).consumers
        stream = await read_stream(Questions(servers, self._settings), self._topic)
        if stream is not None and consumers in stream.groups and unread_entries(stream, consumers) == rules.REMOVED:
            logger.error("%s: the stream's owner removed entries before the group read them: they are lost", self.label)
            self._looks_at = time.monotonic() + LOG_SECONDS

    async def _restore_facts(self, servers: Servers) -> None:
        """Store the topic's size limit and durability again if the server lost them.  Publishers need them."""
        name = foreign_facts(self._topic)
        facts = await read_facts(servers, name)
        if facts is not None:
            self._facts = facts
        elif self._facts is not None:
            await declare_topic(servers, name, self._facts, ())


class ForeignSubscription(RedisSubscription, PostponingSubscription[StreamShare, Message]):
    """Receives from the stream of another program.  A long retry waits beside the return topic."""

    def __init__(
        self, membership: Membership, group: str, lease: timedelta, pipes: Pipes, settings: RedisSettings
    ) -> None:
        super().__init__(membership, group, lease)
        self._pipes, self._settings = pipes, settings

    async def postpone(
        self, leaving: Mapping[Hashable, tuple[StreamShare, Message, Attempts, timedelta]]
    ) -> Collection[object]:
        """Store the retries.  Those that the replicas do not confirm wait in the stream, and may come twice."""
        found = {receipt: self._find(cast(Receipt, receipt)) for receipt in leaving}
        held = [(cast(Held, one[2]), *leaving[receipt][2:]) for receipt, one in found.items() if one is not None]
        if len(held) < len(leaving):  # a lease has just ended
            return ()
        topic = return_topic(held[0][0].content.topic)
        try:
            facts = await read_facts(self._pipes.servers, topic)
            if facts is not None and await self._store(topic, facts, held):
                return leaving.keys()
            why = f"topic '{topic}' is not declared, or too few replicas answer"
        except (*FAILURES, BrokerUnavailable, Unfinished, ValueError, KeyError) as error:
            why = said(error)
        logger.warning("%s: %d long retries wait in the stream: %s", self._membership.label, len(leaving), why)
        return ()

    async def _store(self, topic: str, facts: TopicFacts, leaving: list[tuple[Held, Attempts, timedelta]]) -> bool:
        """Store retries beside one stream of the return topic, and return whether enough replicas have them."""
        # They have given way, so their keys need no particular stream
        keys = ShareKeys(topic, slot_of(leaving[0][0].id.encode()) % facts.lanes, self._group)
        arguments = [part for one in leaving for part in self._arguments(*one)]
        replicas = self._settings.waits_for(facts.durability)
        async with self._pipes.to(await self._pipes.servers.holder(keys.stream), replicas) as pipe:
            (answer,) = await pipe.run(POSTPONE, [((keys.delayed, keys.waiting), arguments)])
            if replicas is not None and not isinstance(answer, Exception):
                answer = await pipe.wait(replicas, self._settings.request_timeout_seconds)
        if isinstance(answer, Exception):
            raise answer
        return replicas is None or bool(answer >= replicas)

    def _arguments(self, held: Held, attempts: Attempts, delay: timedelta) -> list[Any]:
        notes = {"attempts": text_of(replace(attempts, gave_way=True)), "for": self._group}
        fields = fields_of(held.content, notes)
        return [f"foreign-{held.id}", int(delay.total_seconds() * 1000), len(fields), *fields]


def open_any_subscription(
    settings: RedisSettings, topic: str, group: str, lease: timedelta, foreign: Mapping[str, Foreign] = NO_FOREIGN
) -> AbstractAsyncContextManager[RedisSubscription]:
    """Open a subscription as `open_subscription` does.  foreign: the topics that are other programs' streams."""
    if topic not in foreign:
        return open_subscription(settings, topic, group, lease)
    membership = ForeignMembership(settings, topic, group, lease.total_seconds(), foreign[topic])
    return _open_foreign(settings, membership, group, lease)


@asynccontextmanager
async def _open_foreign(
    settings: RedisSettings, membership: Membership, group: str, lease: timedelta
) -> AsyncIterator[RedisSubscription]:
    async with open_pipes(settings, RIGHTS) as pipes:
        subscription = ForeignSubscription(membership, group, lease, pipes, settings)
        async with present(membership, subscription.watch(), name=membership.label):
            yield subscription
