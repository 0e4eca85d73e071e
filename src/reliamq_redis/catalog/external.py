"""Declares consumer groups on an external stream (C13).

The stream is a single partition. reliamq adds its consumer groups to it, and never removes an entry.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from reliamq.spi import ConfigurationError, Finding, TopicSpec
from reliamq_redis.catalog.names import PartitionKeys, external_config_name
from reliamq_redis.catalog.topics import TopicConfig, compare_config, create_stream_groups, declare_topic
from reliamq_redis.wire.servers import Servers

__all__ = ["declare_external"]


async def declare_external(servers: Servers, spec: TopicSpec) -> Sequence[Finding]:
    """Create the missing consumer groups. Raises `ConfigurationError` if the key exists and is not a stream."""
    kind = (await servers.call(spec.name, "TYPE", spec.name)).decode()
    if kind not in ("stream", "none"):
        raise ConfigurationError(f"topic '{spec.name}' is external, but the key of that name is a {kind}, not a stream")

    requested = replace(TopicConfig.from_spec(spec, 1), retention_seconds=0.0)
    config = await declare_topic(servers, external_config_name(spec.name), requested, ())

    groups = [
        replace(group, name=PartitionKeys(spec.name, 0, group.name, is_external=True).consumer_group)
        for group in spec.groups
    ]
    await create_stream_groups(servers, spec.name, groups)
    return list(compare_config(external_config_name(spec.name), config, requested))
