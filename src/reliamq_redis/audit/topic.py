"""Audits one topic: its keys, streams and consumer groups, and whether unacknowledged entries were removed.

reliamq trims an entry only after every group has acknowledged it. `XINFO` reveals removals by other clients: after
`XDEL` it reports the highest deleted id, and after `XTRIM` its counters show how many entries are missing. If more are
missing than the group has read, some of them were unread.
"""

from __future__ import annotations

from collections.abc import Awaitable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from shlex import quote
from typing import Any

from reliamq.parts.rules import Audit, names_of
from reliamq.runtime.tasks import gather_all
from reliamq.spi import TopicSpec
from reliamq_redis.audit import rules
from reliamq_redis.audit.inspector import Inspector
from reliamq_redis.catalog.names import PARTITION_COUNTS, PartitionKeys, TopicKeys, stream_of
from reliamq_redis.catalog.topics import TopicConfig, compare_config, compare_partitions
from reliamq_redis.settings import RedisSettings
from reliamq_redis.wire.records import order_of, pairs_of

__all__ = ["KEY_MISSING", "StreamInfo", "audit_keys", "audit_topic", "read_stream", "unread_entries"]

# Replies to PTTL
KEY_MISSING = -2
NO_EXPIRY = -1

MAX_SHOWN_COMMANDS = 4
MAX_CHECKED_PENDING = 100
ZERO_ID = (0, 0)
MAX_SEQUENCE_NUMBER = 2**64 - 1

REMOVAL_FIX = "Find the client that uses XTRIM, XDEL or MAXLEN, and run {repair}"
PERMISSION_FIX = (
    "Check that its primary is up, and run on each server: ACL SETUSER {user} +hgetall +smembers +type "
    "+pttl +xinfo|stream +xinfo|groups +xpending +xrange"
)


async def audit_topic(audit: Audit, inspector: Inspector, settings: RedisSettings, spec: TopicSpec) -> None:
    """Check a topic and its groups. Raises one of `CLIENT_ERRORS` if a request fails."""
    subject = f"topic {spec.name}"
    keys = TopicKeys(spec.name)
    reads: list[Awaitable[Any]] = [
        audit_keys(audit, inspector, subject, {keys.config: "hash", keys.groups: "set"}),
        inspector.query_key(keys.config, "HGETALL", keys.config),
        inspector.query_key(keys.groups, "SMEMBERS", keys.groups),
    ]
    states, reply, names = await gather_all(reads)
    if states[keys.config] == "wrong type":
        return
    if states[keys.groups] == "wrong type":
        names = ()
    if reply is None or names is None:
        problem = "its stored configuration could not be read"
        audit.unseen(subject, "topic", "not reported", PERMISSION_FIX.format_map(audit.words), problem=problem)
        return

    try:
        config = TopicConfig.read(reply)
    except (ValueError, KeyError) as error:
        fix = f"Restore the original fields of the hash {keys.config}."
        audit.say(rules.DAMAGED_TOPIC, subject, f"invalid ({error!r})", fix)
        return
    if config is None:
        audit.say(rules.TOPIC, subject, "missing")
        return

    audit.findings += compare_config(spec.name, config, TopicConfig.from_spec(spec, settings.lanes))
    audit.findings += compare_partitions(settings, spec, config.partition_count)
    count = config.partition_count
    declared = frozenset(name.decode() for name in names)
    await gather_all(
        [
            _audit_stream_count(audit, inspector, spec.name, count),
            _audit_groups(audit, inspector, spec, count, declared),
        ]
    )


async def audit_keys(audit: Audit, inspector: Inspector, subject: str, types: Mapping[str, str]) -> Mapping[str, str]:
    """Check that each key has its type in `types` and no TTL. Findings are about `subject`.

    Returns:
        `present`, `missing` or `wrong type` for each key. A key that cannot be inspected counts as `present`.
    """

    async def inspect(key: str) -> tuple[int | None, bytes | None]:
        ttl, kind = await gather_all(inspector.query_key(key, command, key) for command in ("PTTL", "TYPE"))
        return ttl, b"none" if ttl == KEY_MISSING else kind

    found = dict(zip(types, await gather_all(inspect(key) for key in types), strict=True))
    permission_fix = PERMISSION_FIX.format_map(audit.words)
    states = dict.fromkeys(types, "present")
    values_by_type: dict[str, dict[str, dict[str, object]]] = {}

    for key, (ttl, kind) in found.items():
        if kind == b"none":
            states[key] = "missing"
            continue

        expires = None if ttl is None else "no" if ttl == NO_EXPIRY else "yes"
        values_by_type.setdefault(types[key], {})[quote(key)] = {"type": kind and kind.decode(), "expires": expires}
        states[key] = "wrong type" if kind is not None and kind.decode() != types[key] else "present"

    for required, keys in values_by_type.items():
        audit.check([rules.type_rule(required), rules.EXPIRES], keys, kind="key", of=subject, untold=permission_fix)
    return states


# --- streams and groups -----------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class StreamInfo:
    """The replies to `XINFO STREAM` (`info`) and `XINFO GROUPS` (`groups`, by name) for one stream."""

    name: str
    info: Mapping[str, Any]
    groups: Mapping[str, Mapping[str, Any]]

    @property
    def first(self) -> tuple[int, int] | None:
        """The id of the first entry, or None if the stream is empty."""
        return order_of(self.info["first-entry"][0]) if self.info["first-entry"] else None

    @property
    def last_generated(self) -> tuple[int, int]:
        """The highest id that was ever assigned."""
        return order_of(self.info["last-generated-id"])

    @property
    def before_first(self) -> tuple[int, int]:
        """The id just below the first entry, or the last generated id if the stream is empty."""
        if self.first is None:
            return self.last_generated
        time, number = self.first
        return (time, number - 1) if number else (time - 1, MAX_SEQUENCE_NUMBER)

    @property
    def max_deleted(self) -> tuple[int, int]:
        """The highest id of an entry that `XDEL` removed."""
        return order_of(self.info.get("max-deleted-entry-id", b"0-0"))

    def delivered(self, group: str) -> tuple[int, int]:
        """Return the group's last delivered id."""
        return order_of(self.groups[group]["last-delivered-id"])


async def _audit_stream_count(audit: Audit, inspector: Inspector, topic: str, partition_count: int) -> None:
    """Check for streams beyond the topic's partitions, as after restoring only the shard with its configuration."""
    stream_count = partition_count
    for count in (count for count in PARTITION_COUNTS if count > partition_count):
        first_added = stream_of(topic, stream_count)
        if await inspector.query_key(first_added, "TYPE", first_added) != b"stream":
            break
        stream_count = count

    if stream_count > partition_count:
        fix = f"Run: reliamq repartition MODULE:APP {quote(topic)} --partitions {stream_count}"
        audit.say(rules.UNUSED_STREAMS, f"topic {topic}", f"{partition_count} for {stream_count} streams", fix)


async def _audit_groups(
    audit: Audit, inspector: Inspector, spec: TopicSpec, partition_count: int, declared: frozenset[str]
) -> None:
    """Check the streams and groups of a topic. `declared` has the groups that are registered on the server."""
    subject = f"topic {spec.name}"
    wanted = [group.name for group in spec.groups]
    names = [stream_of(spec.name, number) for number in range(partition_count)]
    states = await audit_keys(audit, inspector, subject, _key_types(spec.name, names, {*wanted, *declared}))

    present = [name for name in names if states[name] == "present"]
    infos = dict(zip(present, await gather_all(read_stream(inspector, name) for name in present), strict=True))
    streams = [stream for stream in infos.values() if stream is not None]
    others = declared.union(*(stream.groups for stream in streams)) - {*wanted}

    if wanted or others:
        found = {name: None if name in infos and infos[name] is None else states[name] for name in names}
        values = {quote(name): {"streams": state} for name, state in found.items() if state != "wrong type"}
        audit.check([rules.STREAM], values, kind="stream", of=subject, untold=PERMISSION_FIX.format_map(audit.words))
    else:
        audit.say(rules.GROUPS, subject, "none")

    for group in [*wanted, *sorted(others)]:
        rule = rules.WANTED_GROUP if group in wanted else rules.DECLARED_GROUP
        values = {
            quote(stream.name): {"group": "present" if group in stream.groups else "missing"} for stream in streams
        }
        audit.check([rule], values, kind="stream", of=f"group {group} of {subject}")

        with_group = [stream for stream in streams if group in stream.groups]
        if with_group and group in wanted and group not in declared:
            audit.say(rules.UNDECLARED, f"group {group} of {subject}", "not registered")
        await _audit_entries(audit, inspector, f"group {group} of {subject}", group, with_group)


def _key_types(topic: str, streams: Sequence[str], groups: Iterable[str]) -> dict[str, str]:
    """Return the required type of each key of a topic's partitions and groups."""
    types = dict.fromkeys(streams, "stream")
    for group in groups:
        types[TopicKeys(topic).members(group)] = "zset"
        for keys in [PartitionKeys(topic, number, group) for number in range(len(streams))]:
            types |= {keys.state: "hash", keys.attempts: "hash", keys.delayed: "zset", keys.waiting: "hash"}
    return types


async def read_stream(inspector: Inspector, name: str) -> StreamInfo | None:
    """Query a stream and its groups. Returns None if the server rejects a command."""
    info = await inspector.query_key(name, "XINFO", "STREAM", name)

    # Read the groups second. Otherwise, progress between the two commands would look like removed unread entries.
    groups = await inspector.query_key(name, "XINFO", "GROUPS", name)
    if info is None or groups is None:
        return None
    return StreamInfo(name, pairs_of(info), {pairs["name"].decode(): pairs for pairs in map(pairs_of, groups)})


async def _audit_entries(
    audit: Audit, inspector: Inspector, subject: str, group: str, streams: Sequence[StreamInfo]
) -> None:
    """Check whether unread or pending entries of a group were removed from these streams."""
    removal_fix = REMOVAL_FIX.format_map(audit.words)
    verdicts = {stream.name: unread_entries(stream, group) for stream in streams}

    for verdict, rule in rules.UNREAD.items():
        if affected := [stream for stream in streams if verdicts[stream.name] == verdict]:
            commands = _format_commands(
                audit, (command for stream in affected for command in _skip_commands(stream, group))
            )
            found = f"{verdict} ({names_of([stream.name for stream in affected])})"
            audit.say(rule, subject, found, f"{removal_fix}; then move the group past the gap: {commands}")

    if unknown := [name for name, verdict in verdicts.items() if verdict is None]:
        fix = "Redis has no read counter for this group. Let the group catch up, and audit again."
        problem = f"its unread entries in {names_of(unknown)} could not be checked"
        audit.unseen(subject, "unread entries", f"not reported ({names_of(unknown)})", fix, problem=problem)

    for stream in streams:
        removed = await _removed_pending(inspector, stream, group)
        if removed is None:
            fix = PERMISSION_FIX.format_map(audit.words)
            problem = f"its pending entries in {stream.name} could not be checked"
            audit.unseen(subject, "unfinished entries", f"not reported ({stream.name})", fix, problem=problem)
        elif removed:
            commands = _format_commands(audit, [["XACK", stream.name, group, *removed]])
            found = f"removed externally ({names_of(removed)} in {stream.name})"
            audit.say(rules.UNFINISHED, subject, found, f"{removal_fix}; then: {commands}")


def _format_commands(audit: Audit, commands: Iterable[Sequence[str]]) -> str:
    lines = [f"{audit.words['keys']} {' '.join(map(quote, command))}" for command in commands]
    suffix = ". Repeat this for the other streams." if len(lines) > MAX_SHOWN_COMMANDS else ""
    return "; ".join(lines[:MAX_SHOWN_COMMANDS]) + suffix


# --- removed entries --------------------------------------------------------------------------------------------------


def unread_entries(stream: StreamInfo, group: str) -> str | None:
    """Determine whether entries were removed before the group read them.

    Returns:
        `"kept"`, `rules.REMOVED`, `rules.POSSIBLY_REMOVED`, or None if the server lacks the necessary counters.
    """
    added = stream.info.get("entries-added")
    length = stream.info["length"]
    delivered = stream.delivered(group)

    if stream.last_generated <= delivered:
        return "kept"  # the group has read everything
    if added is None:
        return None
    if delivered == ZERO_ID:  # a new group starts with whatever was left after the other groups were trimmed
        others = any(stream.delivered(name) != ZERO_ID for name in stream.groups)
        return "kept" if added == length or others else rules.POSSIBLY_REMOVED
    if stream.max_deleted > delivered:
        return rules.REMOVED
    if stream.before_first <= delivered and stream.first:
        return "kept"  # there is no gap between the group's position and the first entry

    read = stream.groups[group].get("entries-read")
    if read is None:
        return None if added > length else "kept"
    return rules.REMOVED if added - length > read else "kept"


def _skip_commands(stream: StreamInfo, group: str) -> Iterable[Sequence[str]]:
    """Yield the commands with which an operator moves a group past removed entries."""
    position = max(stream.delivered(group), stream.before_first)  # skips no entry that still exists
    entry_id = f"{position[0]}-{position[1]}"
    move = ["XGROUP", "SETID", stream.name, group, entry_id]

    if stream.max_deleted > position:
        last_generated = "-".join(map(str, stream.last_generated))
        yield ["XSETID", stream.name, last_generated, "MAXDELETEDID", entry_id]
        yield move
    else:
        yield [*move, "ENTRIESREAD", str(stream.info["entries-added"] - stream.info["length"])]


async def _removed_pending(inspector: Inspector, stream: StreamInfo, group: str) -> Sequence[str] | None:
    """Return which of the group's first 100 pending entries no longer exist, or None if that cannot be read."""
    if not stream.groups[group]["pending"]:
        return []

    pending = await _pending(inspector, stream.name, group, "-", "+")
    removed_to = max(stream.max_deleted, stream.before_first)
    candidates = [entry_id for entry_id in pending or () if order_of(entry_id) <= removed_to] or (pending or ())[:1]
    found = {
        entry_id: await inspector.query_key(stream.name, "XRANGE", stream.name, entry_id, entry_id)
        for entry_id in candidates
    }
    if pending is None or None in found.values():
        return None

    # Check again that each is pending, because it may have been acknowledged and trimmed in the meantime
    return [
        entry_id
        for entry_id in found
        if not found[entry_id] and await _pending(inspector, stream.name, group, entry_id, entry_id)
    ]


async def _pending(inspector: Inspector, stream: str, group: str, first: str, last: str) -> Sequence[str] | None:
    command = ("XPENDING", stream, group, first, last, MAX_CHECKED_PENDING)
    reply = await inspector.query_key(stream, *command)
    return None if reply is None else [entry_id.decode() for entry_id, *_ in reply]
