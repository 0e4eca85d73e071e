"""The audit of one topic: its Redis keys, its streams and groups, and whether somebody removed unfinished entries.

Workers remove an entry only after every group has finished it, so that a slow group loses nothing.  `XINFO` tells
whether somebody else removed entries.  After `XDEL` it shows the highest id that was removed.  After `XTRIM` it
shows how many entries are missing.  If these are more than the group has fetched, unread ones are among them.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from shlex import quote
from typing import Any

from reliamq.parts.rules import Audit, names_of
from reliamq.spi import TopicSpec
from reliamq_redis.audit import rules
from reliamq_redis.audit.questions import Questions, together
from reliamq_redis.catalog.names import ShareKeys, TopicKeys, stream_of
from reliamq_redis.catalog.topics import TopicFacts, differences
from reliamq_redis.settings import RedisSettings
from reliamq_redis.wire.records import order_of, pairs_of

__all__ = ["GONE", "Stream", "audit_keys", "audit_topic", "read_stream", "unread_entries"]

GONE, FOR_EVER = -2, -1
"""Answers of `PTTL` for a key that is not there, and for one that never expires."""
MOST_SHOWN, MOST_CHECKED = 4, 100
NOTHING = (0, 0)
LAST_NUMBER = 2**64 - 1
SEE_WHO = "See who uses XTRIM, XDEL or MAXLEN, and {replay}"
PERMIT = (
    "See whether its server is there, and let this user ask, on each: ACL SETUSER {user} +hgetall +smembers +type "
    "+pttl +xinfo|stream +xinfo|groups +xpending +xrange"
)


async def audit_topic(audit: Audit, questions: Questions, settings: RedisSettings, spec: TopicSpec) -> None:
    """Judge a topic with its groups.  Raises redis-py's errors."""
    subject, keys = f"topic {spec.name}", TopicKeys(spec.name)
    states = await audit_keys(audit, questions, subject, {keys.facts: "hash", keys.groups: "set"})
    if states[keys.facts] == "odd":
        return
    told = await questions.of_key(keys.facts, "HGETALL", keys.facts)
    names = await questions.of_key(keys.groups, "SMEMBERS", keys.groups) if states[keys.groups] != "odd" else ()
    if told is None or names is None:
        audit.unseen(subject, "topic", "not told", PERMIT.format_map(audit.words))
        return
    try:
        facts = TopicFacts.read(told)
    except (ValueError, KeyError) as error:
        fix = f"Restore what somebody changed in the hash {keys.facts}."
        audit.say(rules.DAMAGED_TOPIC, subject, f"not to be read ({error!r})", fix)
        return
    if facts is None:
        audit.say(rules.TOPIC, subject, "missing")
        return
    audit.findings += differences(spec.name, facts, TopicFacts.asked(spec, settings.lanes))
    await _audit_groups(audit, questions, spec, facts.lanes, frozenset(name.decode() for name in names))


async def audit_keys(audit: Audit, questions: Questions, subject: str, kinds: Mapping[str, str]) -> Mapping[str, str]:
    """Judge whether Redis keys have the right types and never expire.  Return `there`, `missing` or `odd` by key.

    subject: what the keys belong to.  kinds: the right type for each key.  A key of another type is `odd`.  If the
        server does not tell, the key counts as `there`.
    """

    async def look(key: str) -> tuple[int | None, bytes | None]:
        return await questions.of_key(key, "PTTL", key), await questions.of_key(key, "TYPE", key)

    found = dict(zip(kinds, await together(look(key) for key in kinds), strict=True))
    untold, states = PERMIT.format_map(audit.words), dict.fromkeys(kinds, "there")
    told: dict[str, dict[str, dict[str, object]]] = {}
    for key, (left, kind) in found.items():
        if left == GONE or kind == b"none":
            states[key] = "missing"
            continue
        expires = None if left is None else "no" if left == FOR_EVER else "yes"
        told.setdefault(kinds[key], {})[quote(key)] = {"type": kind and kind.decode(), "expires": expires}
        states[key] = "odd" if kind is not None and kind.decode() != kinds[key] else "there"
    for required, keys in told.items():
        audit.check([rules.type_rule(required), rules.EXPIRES], keys, kind="key", of=subject, untold=untold)
    return states


# --- streams and groups -----------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Stream:
    """The answers of `XINFO` about one stream.  info: about the stream itself.  groups: about each group, by name."""

    name: str
    info: Mapping[str, Any]
    groups: Mapping[str, Mapping[str, Any]]

    @property
    def first(self) -> tuple[int, int] | None:
        """The id of the first entry; None if the stream is empty."""
        return order_of(self.info["first-entry"][0]) if self.info["first-entry"] else None

    @property
    def generated(self) -> tuple[int, int]:
        """The last id that was ever given to an entry."""
        return order_of(self.info["last-generated-id"])

    @property
    def before(self) -> tuple[int, int]:
        """The highest id that is lower than that of the first entry; in an empty stream the last id that was given."""
        if self.first is None:
            return self.generated
        time, number = self.first
        return (time, number - 1) if number else (time - 1, LAST_NUMBER)

    @property
    def deleted(self) -> tuple[int, int]:
        """The highest id of an entry that `XDEL` removed."""
        return order_of(self.info.get("max-deleted-entry-id", b"0-0"))

    def delivered(self, group: str) -> tuple[int, int]:
        """Return the id of the last entry that the group has fetched."""
        return order_of(self.groups[group]["last-delivered-id"])


async def _audit_groups(
    audit: Audit, questions: Questions, spec: TopicSpec, lanes: int, declared: frozenset[str]
) -> None:
    """Judge the streams and groups of a topic.  lanes: how many streams it has.  declared: the groups stored for it."""
    subject, wanted = f"topic {spec.name}", [group.name for group in spec.groups]
    names = [stream_of(spec.name, lane) for lane in range(lanes)]
    states = await audit_keys(audit, questions, subject, _kinds(spec.name, names, {*wanted, *declared}))
    there = [name for name in names if states[name] == "there"]
    told = dict(zip(there, await together(read_stream(questions, name) for name in there), strict=True))
    streams = [stream for stream in told.values() if stream is not None]
    others = declared.union(*(stream.groups for stream in streams)) - {*wanted}
    if wanted or others:
        found = {name: None if name in told and told[name] is None else states[name] for name in names}
        things = {quote(name): {"streams": state} for name, state in found.items() if state != "odd"}
        audit.check([rules.STREAM], things, kind="stream", of=subject, untold=PERMIT.format_map(audit.words))
    else:
        audit.say(rules.GROUPS, subject, "none")
    for group in [*wanted, *sorted(others)]:
        rule = rules.WANTED_GROUP if group in wanted else rules.DECLARED_GROUP
        things = {quote(one.name): {"group": "there" if group in one.groups else "missing"} for one in streams}
        audit.check([rule], things, kind="stream", of=f"group {group} of {subject}")
        had = [one for one in streams if group in one.groups]
        if had and group in wanted and group not in declared:
            audit.say(rules.UNDECLARED, f"group {group} of {subject}", "not among them")
        await _audit_entries(audit, questions, f"group {group} of {subject}", group, had)


def _kinds(topic: str, streams: Sequence[str], groups: Iterable[str]) -> dict[str, str]:
    """Return the type that each Redis key of a topic's streams and groups must have."""
    kinds = dict.fromkeys(streams, "stream")
    for group in groups:
        kinds[TopicKeys(topic).members(group)] = "zset"
        for keys in [ShareKeys(topic, lane, group) for lane in range(len(streams))]:
            kinds |= {keys.state: "hash", keys.attempts: "hash", keys.delayed: "zset", keys.waiting: "hash"}
    return kinds


async def read_stream(questions: Questions, name: str) -> Stream | None:
    """Ask about a stream and its groups; None if the server refuses."""
    info = await questions.of_key(name, "XINFO", "STREAM", name)
    # Only now, because entries that are added in between would make the groups seem too far behind
    groups = await questions.of_key(name, "XINFO", "GROUPS", name)
    if info is None or groups is None:
        return None
    return Stream(name, pairs_of(info), {pairs["name"].decode(): pairs for pairs in map(pairs_of, groups)})


async def _audit_entries(
    audit: Audit, questions: Questions, subject: str, group: str, streams: Sequence[Stream]
) -> None:
    """Judge whether somebody removed entries that the group has not finished.  streams: the streams with this group."""
    see_who = SEE_WHO.format_map(audit.words)
    verdicts = {one.name: unread_entries(one, group) for one in streams}
    for verdict, rule in rules.UNREAD.items():
        if those := [one for one in streams if verdicts[one.name] == verdict]:
            mend = _commands(audit, (command for one in those for command in _go_on(one, group)))
            found = f"{verdict} ({names_of([one.name for one in those])})"
            audit.say(rule, subject, found, f"{see_who}; then have the group go on without them: {mend}")
    if unknown := [name for name, verdict in verdicts.items() if verdict is None]:
        fix = "Redis does not count what this group has had: let it catch up, and ask again."
        audit.unseen(subject, "unread entries", f"not told ({names_of(unknown)})", fix)
    for one in streams:
        gone = await _gone(questions, one, group)
        if gone is None:
            audit.unseen(subject, "unfinished entries", f"not told ({one.name})", PERMIT.format_map(audit.words))
        elif gone:
            mend = _commands(audit, [["XACK", one.name, group, *gone]])
            found = f"removed by somebody ({names_of(gone)} in {one.name})"
            audit.say(rules.UNFINISHED, subject, found, f"{see_who}; then: {mend}")


def _commands(audit: Audit, commands: Iterable[Sequence[str]]) -> str:
    shown = [f"{audit.words['keys']} {' '.join(map(quote, command))}" for command in commands]
    return "; ".join(shown[:MOST_SHOWN]) + (". And so for the others." if len(shown) > MOST_SHOWN else "")


# --- what somebody removed --------------------------------------------------------------------------------------------


def unread_entries(stream: Stream, group: str) -> str | None:
    """Return `kept` if nobody removed entries that the group must still fetch; None if that is unknown.
    Else return REMOVED or PERHAPS_OLDER from `rules.py`: texts that say what happened.
    """
    added, length, delivered = stream.info.get("entries-added"), stream.info["length"], stream.delivered(group)
    if stream.generated <= delivered:
        return "kept"  # nothing came after what the group had
    if added is None:
        return None
    if delivered == NOTHING:  # a new group gets the entries that others have left
        others = any(stream.delivered(name) != NOTHING for name in stream.groups)
        return "kept" if added == length or others else rules.PERHAPS_OLDER
    if stream.deleted > delivered:
        return rules.REMOVED
    if stream.before <= delivered and stream.first:
        return "kept"  # the entries begin where the group is, or before
    read = stream.groups[group].get("entries-read")
    if read is None:
        return None if added > length else "kept"
    return rules.REMOVED if added - length > read else "kept"


def _go_on(stream: Stream, group: str) -> Iterable[Sequence[str]]:
    """Yield the Redis commands that an operator must run so that a group goes on after entries were removed."""
    position = max(stream.delivered(group), stream.before)  # skips no entry that still exists
    name = f"{position[0]}-{position[1]}"
    move = ["XGROUP", "SETID", stream.name, group, name]
    if stream.deleted > position:
        generated = "-".join(map(str, stream.generated))
        yield ["XSETID", stream.name, generated, "MAXDELETEDID", name]
        yield move
    else:
        yield [*move, "ENTRIESREAD", str(stream.info["entries-added"] - stream.info["length"])]


async def _gone(questions: Questions, stream: Stream, group: str) -> Sequence[str] | None:
    """Return which of the group's first 100 unfinished entries somebody has removed; None: the server does not tell."""
    if not stream.groups[group]["pending"]:
        return []
    pending = await _pending(questions, stream.name, group, "-", "+")
    removed_to = max(stream.deleted, stream.before)
    suspects = [name for name in pending or () if order_of(name) <= removed_to] or (pending or ())[:1]
    found = {name: await questions.of_key(stream.name, "XRANGE", stream.name, name, name) for name in suspects}
    if pending is None or None in found.values():
        return None
    # A worker may have finished some since, so that they were removed rightly
    return [name for name in found if not found[name] and await _pending(questions, stream.name, group, name, name)]


async def _pending(questions: Questions, stream: str, group: str, first: str, last: str) -> Sequence[str] | None:
    command = ("XPENDING", stream, group, first, last, MOST_CHECKED)
    told = await questions.of_key(stream, *command, parse_detail=True)
    return None if told is None else [one["message_id"].decode() for one in told]
