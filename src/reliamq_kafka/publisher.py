"""Publishes messages to Kafka (`acks=all`, idempotent), with an outcome for each message by the caller's deadline.

The client has no deadline of its own and retries for ever.  So at the deadline the caller stops waiting, but the client
goes on sending.  If the caller repeats the message meanwhile, it waits for the first sending, and the message is not
sent twice (P4).  What the client does not have at the deadline is certainly not stored.  Partitions keep their order.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import aclosing, asynccontextmanager
from dataclasses import replace
from itertools import groupby
from operator import attrgetter

from aiokafka.errors import KafkaError, TopicAuthorizationFailedError

from reliamq.parts.chains import Chains, held_back, is_behind, too_large
from reliamq.spi import NO_FOREIGN, NOBODY_RECEIVES, Foreign, Message, Outcome, Rejection, RejectionReason, redirected
from reliamq_kafka.catalog.declarations import Declarations
from reliamq_kafka.catalog.permissions import Missing, not_permitted
from reliamq_kafka.catalog.topics import KnownTopics, TopicFacts
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.wire.admin import open_admin
from reliamq_kafka.wire.errors import fate_of
from reliamq_kafka.wire.partition_queue import PartitionQueues, Sending, Wire, concluded, is_judged
from reliamq_kafka.wire.producers import open_producers
from reliamq_kafka.wire.records import partition_of

__all__ = ["KafkaPublisher", "open_publisher"]

Name = tuple[str, str]
DESTINATION = attrgetter("topic", "only_group")
REMEMBERED = 10_000  # messages in doubt
REPEATED_WITHIN_SECONDS = 30.0
"""For so long after the outcome of a message in doubt is known, the next call with its id gets that outcome.

Later the message is sent anew: the cluster may have lost it, which is why somebody replays it (O7).
"""


class KafkaPublisher:
    """Publishes messages to Kafka; see `reliamq.spi.Publisher`.

    partitions: how many partitions each topic had when the publisher was opened.
    foreign: how the topics of other programs are written, by their names.
    declarations: tells a topic that the cluster has lost from one that was never declared.
    """

    # A request costs the brokers about the same whatever it holds, so callers who were just told may join the next one
    gathering_rounds = 3

    def __init__(
        self,
        producers: Wire,
        topics: KnownTopics,
        partitions: Mapping[str, int],
        settings: KafkaSettings,
        foreign: Mapping[str, Foreign] = NO_FOREIGN,
        declarations: Declarations | None = None,
    ) -> None:
        self._declarations = declarations or Declarations()
        self._topics, self._counts, self._settings, self._foreign = topics, partitions, settings, foreign
        self._queues = PartitionQueues(producers, plain={name for name, how in foreign.items() if how.plain})
        self._doubtful: dict[Name, Sending] = {}

    def route(self, message: Message) -> tuple[str, int]:
        """Return a message's topic and partition.  -1: the topic was not declared when this publisher was opened."""
        count = self._counts.get(message.topic)  # these never change, so neither does the answer for a key
        return message.topic, -1 if count is None else self._partition_of(message, count)

    async def send(self, batch: Sequence[Message], *, deadline: float, chained: bool = False) -> Sequence[Outcome]:
        """Store a batch of messages; see `reliamq.spi.Publisher.send`."""
        began, chains = time.monotonic(), Chains() if chained else None
        if self._foreign:
            batch = redirected(batch, self._foreign)
        runs = [
            (await self._facts(topic, group, began, deadline), list(run))
            for (topic, group), run in groupby(batch, DESTINATION)
        ]
        sendings = [sending for facts, run in runs for sending in self._queued(run, facts, chains)]
        if not await concluded(sendings, deadline) or self._doubtful:
            self._remember(batch, sendings)
        outcomes = [sending.outcome or sending.give_up() for sending in sendings]
        if any(type(one) is Rejection for one in outcomes):
            return [self._explained(one, message) for one, message in zip(outcomes, batch, strict=True)]
        return outcomes

    def _explained(self, outcome: Outcome, message: Message) -> Outcome:
        """Return the outcome of a message; if Kafka refused it for lack of a right, the outcome names the right."""
        if not isinstance(outcome, Rejection) or not isinstance(outcome.cause, TopicAuthorizationFailedError):
            return outcome
        error = not_permitted(self._settings, [Missing(["Write"], f"topic '{message.topic}'")])
        return replace(outcome, detail=str(error), cause=error)

    def _partition_of(self, message: Message, count: int) -> int:
        """Return the partition of a message.  count: how many partitions its topic has."""
        if message.key is None:
            return hash(message.id) % count
        return partition_of(message.key, count, self._settings.partitioner)

    async def _facts(self, topic: str, group: str | None, began: float, deadline: float) -> TopicFacts | Rejection:
        """Return what is known of a topic, or the rejection that its messages get if they cannot be sent.

        group: the only group that the messages are for; None: all groups.
        began: monotonic seconds.  If Kafka said before then that the topic or the group is missing, it is asked again.
        """
        if topic in self._declarations.lost:
            return _awaiting_declaration(topic)
        try:
            facts = await self._topics.of(topic, group=group, since=began, deadline=deadline)
        except KafkaError as error:
            fate = fate_of(error)
            reason = fate if isinstance(fate, RejectionReason) else RejectionReason.UNAVAILABLE
            return Rejection("", reason, f"topic '{topic}' cannot be looked up: {error!r}", error)
        if facts is not None and facts.serves(group):
            return facts
        if self._declarations.was_routable(topic, group):
            self._declarations.needs_refresh = True  # an operator may have removed the group on purpose
            return _awaiting_declaration(topic)
        why = "is not there" if facts is None else "has no group" + (f" '{group}'" if facts.groups else "")
        detail = f"topic '{topic}' {why}, {NOBODY_RECEIVES}"
        return Rejection("", RejectionReason.UNROUTABLE, detail)

    def _queued(
        self, messages: Sequence[Message], facts: TopicFacts | Rejection, chains: Chains | None
    ) -> Sequence[Sending]:
        """Queue messages of one topic for their partitions, and reject the messages that the topic cannot accept.

        facts: what is known of the topic, or the rejection that all its messages get.
        chains: stops the later messages of a key if one is not confirmed.  None: they are sent all the same.
        """
        sendings: list[Sending] = []
        added = defaultdict[int, list[Sending]](list)
        for message in messages:
            known = self._on_its_way(message) if self._doubtful else None
            sending = known or Sending(message.id, message.key, message.body, message)
            sendings.append(sending)
            if chains is not None:
                sending.take(chains.join(message))
            if sending.handed_at:  # on its way since an earlier call
                continue
            if sending.place is not None and is_behind(sending.place):
                sending.fail(held_back(message.id))
            elif isinstance(facts, Rejection):
                sending.fail(replace(facts, message_id=message.id))
            elif message.size > facts.largest_message:
                sending.fail(too_large(message, facts.largest_message))
            else:
                added[self._partition_of(message, facts.partitions)].append(sending)
        if isinstance(facts, TopicFacts):
            for partition, ones in added.items():
                self._queues.to(messages[0].topic, partition, facts.largest).add(ones)
        return sendings

    def _on_its_way(self, message: Message) -> Sending | None:
        """Return the earlier sending of a message if it is still under way, or was just stored or refused for good."""
        known = self._doubtful.get(_name(message))
        if known is None or _is_replay(message):  # a replay is always stored anew: an earlier one may have failed
            return None
        fresh = time.monotonic() - known.concluded_at <= REPEATED_WITHIN_SECONDS
        # Without a final outcome it is sent anew at its place in the batch, so that no later message overtakes it
        return known if known.outcome is None or (fresh and is_judged(known.outcome)) else None

    def _remember(self, batch: Sequence[Message], sendings: Sequence[Sending]) -> None:
        """Remember the sendings of messages in doubt, so that a caller who repeats one waits for the same sending."""
        for message, sending in zip(batch, sendings, strict=True):
            if _is_replay(message):
                continue
            if sending.outcome is None and sending.handed_at:
                self._doubtful[_name(message)] = sending
            else:
                self._doubtful.pop(_name(message), None)
        if len(self._doubtful) > REMEMBERED:  # most outcomes are known by now, and nobody asked
            self._doubtful = {name: one for name, one in self._doubtful.items() if one.outcome is None}

    async def aclose(self) -> None:
        """Close the publisher within a limited time.  Messages without an outcome may still be stored."""
        await self._queues.aclose()


def _awaiting_declaration(topic: str) -> Rejection:
    detail = f"topic '{topic}' has lost its declaration on the cluster; waiting until it is declared again"
    return Rejection("", RejectionReason.UNAVAILABLE, detail)


def _name(message: Message) -> Name:
    return message.topic, message.id


def _is_replay(message: Message) -> bool:
    """Return whether a message replays a dead letter."""
    return message.only_group is not None


@asynccontextmanager
async def open_publisher(
    settings: KafkaSettings, *, foreign: Mapping[str, Foreign] = NO_FOREIGN, declarations: Declarations | None = None
) -> AsyncIterator[KafkaPublisher]:
    """Open a publisher, and close it at the end of the `with` block.  Raises BrokerUnavailable, NotPermitted."""
    declarations = declarations or Declarations()
    async with (
        open_admin(settings) as admin,
        open_producers(settings) as producers,
        aclosing(KnownTopics(admin, settings, foreign)) as topics,
    ):
        partitions = await topics.preload(declarations)
        async with aclosing(
            KafkaPublisher(producers, topics, partitions, settings, foreign, declarations)
        ) as publisher:
            yield publisher
