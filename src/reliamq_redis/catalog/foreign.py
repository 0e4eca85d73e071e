"""Declares groups on the stream of another program (C13).

The stream is one share.  reliamq adds a consumer group for each of its groups, and never removes an entry.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from reliamq.spi import ConfigurationError, Finding, TopicSpec
from reliamq_redis.catalog.names import ShareKeys, foreign_facts
from reliamq_redis.catalog.topics import TopicFacts, declare_topic, differences, make_groups_on
from reliamq_redis.wire.servers import Servers

__all__ = ["declare_foreign"]


async def declare_foreign(servers: Servers, spec: TopicSpec) -> Sequence[Finding]:
    """Add the missing groups to a stream.  Raises ConfigurationError if its key has another type than a stream."""
    kind = (await servers.call(spec.name, "TYPE", spec.name)).decode()
    if kind not in ("stream", "none"):
        raise ConfigurationError(f"topic '{spec.name}' is foreign, and the key of that name is a {kind}, not a stream")
    asked = replace(TopicFacts.asked(spec, 1), retention_seconds=0.0)
    facts = await declare_topic(servers, foreign_facts(spec.name), asked, ())
    groups = [replace(one, name=ShareKeys(spec.name, 0, one.name, foreign=True).consumers) for one in spec.groups]
    await make_groups_on(servers, spec.name, groups)
    return list(differences(foreign_facts(spec.name), facts, asked))
