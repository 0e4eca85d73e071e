"""Stores the values with which topics are declared (their facts), and creates their streams and groups."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from shlex import quote
from typing import Any

from redis.exceptions import ResponseError

from reliamq.parts.data_loss import report_data_loss
from reliamq.spi import BrokerUnavailable, Durability, Finding, GroupSpec, Severity, TopicSpec
from reliamq_redis.catalog.names import LANE_COUNTS, TopicKeys, stream_of
from reliamq_redis.scripts import script
from reliamq_redis.wire.errors import FAILURES
from reliamq_redis.wire.records import pairs_of
from reliamq_redis.wire.servers import Servers

__all__ = ["KnownTopics", "TopicFacts", "declare_topic", "differences", "groups_of", "groups_on", "make_groups"]
__all__ += ["make_groups_on", "read_facts", "read_topic", "restore_topic"]

logger = logging.getLogger("reliamq.redis")
DECLARE = script("declare_topic")
READ = script("read_topic")
KEPT_SECONDS = 5.0
"""The age at which the facts of a topic are asked for again, because it can be deleted and declared anew."""
LESS = "It was declared with less before, and stays so for everybody."
OTHERWISE = "It was declared otherwise before, and declaring never lowers anything; nothing is lost."
COMPARED = (  # each setting, the attribute of TopicFacts with its value, and what too low a value costs
    ("max_message_bytes", "max_message_bytes", "What is larger is rejected."),
    ("retention", "retention_seconds", "A new group gets less of the past."),
    ("durability", "durability", "A confirmation promises less."),
    ("lanes", "lanes", ""),
)


@dataclass(frozen=True, slots=True)
class TopicFacts:
    """The values of a topic's first declaration; a later one changes none of them.  lanes: how many streams it has."""

    lanes: int
    max_message_bytes: int
    retention_seconds: float
    durability: Durability

    @classmethod
    def asked(cls, spec: TopicSpec, lanes: int) -> TopicFacts:
        """Return the values with which an application declares a topic.  lanes: how many streams it asks for."""
        return cls(lanes, spec.max_message_bytes, spec.retention.total_seconds(), spec.durability)

    def fields(self) -> dict[str, str]:
        """Return the values as the fields of the Redis hash that stores them."""
        return {
            "lanes": str(self.lanes),
            "max-message-bytes": str(self.max_message_bytes),
            "retention-seconds": str(self.retention_seconds),
            "durability": self.durability.name.lower(),
        }

    @classmethod
    def read(cls, answer: Sequence[bytes] | dict[bytes, bytes]) -> TopicFacts | None:
        """Read the values in a server's answer; None if it is empty.  Raises ValueError, KeyError if they are wrong."""
        fields = {name: value.decode() for name, value in pairs_of(answer).items()}
        if not fields:
            return None
        lanes = int(fields["lanes"])
        if lanes not in LANE_COUNTS:
            raise ValueError(f"{lanes} lanes")
        durability = Durability[fields["durability"].upper()]
        return cls(lanes, int(fields["max-message-bytes"]), float(fields["retention-seconds"]), durability)


async def declare_topic(servers: Servers, topic: str, facts: TopicFacts, groups: Sequence[str]) -> TopicFacts:
    """Store a topic's values and the names of its groups where they are missing.  Return the values it has then."""
    found = await read_facts(servers, topic)
    if found is not None and await groups_of(servers, topic) >= set(groups):
        return found
    keys, fields = TopicKeys(topic), [part for pair in facts.fields().items() for part in pair]
    answer = await servers.run(DECLARE, [keys.facts, keys.groups], [len(fields), *fields, *groups])
    return TopicFacts.read(answer) or facts


async def restore_topic(servers: Servers, topic: str, facts: TopicFacts, groups: Collection[str]) -> TopicFacts:
    """Declare a topic again that the server lost, and return its values.  Its groups start at the first entry."""
    specs = [GroupSpec(group) for group in sorted(groups)]

    # The values come last, so that the topic still counts as lost if this is interrupted
    await make_groups(servers, topic, facts.lanes, specs)
    stored = await declare_topic(servers, topic, facts, sorted(groups))
    if stored.lanes > facts.lanes:  # another process declared it first, with other settings
        await make_groups(servers, topic, stored.lanes, specs)
    return stored


async def make_groups(servers: Servers, topic: str, lanes: int, groups: Sequence[GroupSpec]) -> None:
    """Create the missing streams of a topic, and the missing groups on each of its streams."""
    for lane in range(lanes):
        await make_groups_on(servers, stream_of(topic, lane), groups)


async def make_groups_on(servers: Servers, stream: str, groups: Sequence[GroupSpec]) -> None:
    """Create the missing groups on one stream, and the stream if it is missing."""
    there = await groups_on(servers, stream)
    for group in groups:
        if group.name not in there:
            start = "0" if group.start == "earliest" else "$"
            await _call(servers, "BUSYGROUP", "XGROUP CREATE", stream, group.name, start, "MKSTREAM")


async def groups_on(servers: Servers, stream: str) -> dict[str, dict[str, Any]]:
    """Return what Redis tells of each group of a stream, by the group's name; nothing if the stream is missing."""
    told = await _call(servers, "no such key", "XINFO GROUPS", stream)
    return {info["name"].decode(): info for info in map(pairs_of, told)}


async def _call(servers: Servers, unless: str, command: str, stream: str, *more: str) -> Any:
    """Run a command on a stream.  If the server's error contains the text `unless`, return an empty answer."""
    try:
        return await servers.call(stream, command, stream, *more)
    except ResponseError as error:
        if unless not in str(error):
            raise
        return ()


async def read_facts(servers: Servers, topic: str) -> TopicFacts | None:
    """Return the values with which a topic was declared; None if it is not declared.  Raises BrokerUnavailable and
    redis-py's errors, and ValueError or KeyError if the stored values are wrong.
    """
    key = TopicKeys(topic).facts
    return TopicFacts.read(await servers.call(key, "HGETALL", key))


async def read_topic(servers: Servers, topic: str) -> tuple[TopicFacts | None, frozenset[str]]:
    """Return the results of `read_facts` and `groups_of` in one round trip."""
    keys = TopicKeys(topic)
    fields, names = await servers.run(READ, [keys.facts, keys.groups], [])
    return TopicFacts.read(fields), frozenset(name.decode() for name in names)


async def groups_of(servers: Servers, topic: str) -> frozenset[str]:
    """Return the names of the groups that were declared for a topic."""
    key = TopicKeys(topic).groups
    names: Any = await servers.call(key, "SMEMBERS", key)
    return frozenset(name.decode() for name in names)


def differences(topic: str, facts: TopicFacts, asked: TopicFacts) -> Iterator[Finding]:
    """Yield a finding for each value that differs between the stored `facts` and the `asked` ones."""
    key, fields = quote(TopicKeys(topic).facts), asked.fields()
    for setting, name, loss in COMPARED:
        found, wanted, field = getattr(facts, name), getattr(asked, name), name.replace("_", "-")
        severity, why, fix = Severity.NOTE, OTHERWISE, "Declare it with what every user of it needs."
        if loss and found < wanted:
            # Publishers wait for the stored durability, so a lower one would confirm messages that can still be lost
            severity = Severity.LOSES if setting == "durability" else Severity.RISKS
            why = f"{LESS} {loss}"
            fix = f"Run on its server: HSET {key} {field} {fields[field]}"
        if found != wanted:
            yield Finding(severity, f"topic {topic}", setting, _shown(found), _shown(wanted), why, fix, "S1")


def _shown(value: object) -> str:
    return getattr(value, "name", str(value)).lower()


class KnownTopics:
    """Remembers how topics were declared, so that publishers rarely have to ask.  known: the answers, by topic."""

    def __init__(self, servers: Servers) -> None:
        self._servers = servers
        self.known: dict[str, TopicFacts] = {}
        self._last_seen: dict[str, tuple[TopicFacts, frozenset[str]]] = {}  # with the groups; never removed
        self._lost: set[str] = set()

    async def ask(self, topic: str) -> TopicFacts | None:
        """Ask how a topic was declared, and remember it; None: it is not declared.  Raises like `read_facts`."""
        facts = await read_facts(self._servers, topic)
        if facts is None:
            self.known.pop(topic, None)
        else:
            self._last_seen[topic] = facts, await groups_of(self._servers, topic)
            self._lost.discard(topic)
            self.known[topic] = facts
        return facts

    async def ask_or_restore(self, topic: str) -> TopicFacts | None:
        """Like `ask`, but if the topic existed and is gone, report the loss and declare it again."""
        facts = await self.ask(topic)
        if facts is not None or topic not in self._last_seen:
            return facts

        if topic not in self._lost:
            self._lost.add(topic)
            report_data_loss(logger, f"topic '{topic}'", "the topic is gone; declaring it again")

        await restore_topic(self._servers, topic, *self._last_seen[topic])
        return await self.ask(topic)

    async def keep_up(self) -> None:
        """Until cancelled, ask every few seconds how the known topics are declared."""
        while True:
            await asyncio.sleep(KEPT_SECONDS)
            for topic in tuple(self.known):
                with suppress(*FAILURES, BrokerUnavailable, ValueError, KeyError):  # the old answer stays
                    await self.ask(topic)
