"""Finds the consumer groups of a topic, and derives which messages each had to handle. Nothing here does I/O.

The rows of `reliamq_history_group` say what was deployed, and when. The application's own declarations only add what
no process has recorded yet. All times are local; see `reliamq.history.tracking.decision`.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass

from reliamq.group_catalog.queries import known_groups, recorded_since
from reliamq.history.context import HistoryContext
from reliamq.history.tracking.decision import (
    MARGIN_SECONDS,
    MISSING,
    Expectation,
    Period,
    Verdict,
    Window,
    skipped,
    unknown,
)
from reliamq.history.tracking.reader import ServiceReader
from reliamq.stores.group_table.rows import REFRESH_SECONDS, GroupRow, RecordedGroup
from reliamq.stores.history_tables import Evidence

__all__ = [
    "ELSEWHERE",
    "EXTERNAL",
    "HANDLER_REMOVED",
    "NO_EVENT",
    "NO_HANDLER",
    "NO_RECORD",
    "UPCAST",
    "WITHOUT_RECORD",
    "Group",
    "find_groups",
]

STALE_SECONDS = REFRESH_SECONDS + MARGIN_SECONDS
"""No worker was running this long after the `last_seen_at` of its rows."""
ROLLOUT_SECONDS = 120.0
"""A worker with older settings that runs for longer after a deploy records those settings again."""
PROOFS = (Evidence.INBOX, Evidence.LEASE)

NO_HANDLER = skipped("the group has no handler for this message type")
OLDER_THAN_GROUP = skipped("the message is older than the group")
ELSEWHERE = unknown("no known service runs the group; add its service to the setting 'services'")
EXTERNAL = unknown("the topic is external, so its messages cannot be traced by id; use a topic that reliamq owns")
NOT_RECORDED = unknown("the handler is not recorded in reliamq_history_group; create the table, and start a worker")
NO_EVENT_TABLE = unknown("a dead letter may have been dropped without a record; create reliamq_history_event")
NO_RECORD = unknown(
    "the handler is repeatable, or its leases are not next to its inbox; set history.keep in its service to see "
    'handled messages, or use effects="transaction" to detect lost ones'
)
NO_EVENT = unknown(
    "the message has no record from history.keep, but a crash or a restore can lose such records; a replay runs the "
    'handler and records it, and only effects="transaction" can prove a loss'
)
UPCAST = unknown(
    "an upcast may have converted the message to a type that the group skips; if it never changes the type, annotate "
    "its return type as dict"
)
BEFORE_RECORDS = unknown(
    "the message is older than the records of the group, because the group is new, reliamq was upgraded, or the "
    "group's database was replaced"
)
BEFORE_HANDLER = unknown("the handler of the message type was added or changed after the message was sent")
HANDLER_REMOVED = unknown("a deploy has removed the handler of the message type, so the group may have skipped it")
UNRECORDED_HANDLER = unknown("the group has no recorded handler for the message type, but has had one or an upcast")
STALE = unknown(
    "no worker of the group has reported since the message was sent; start one, or add the service that runs the "
    "group now to the setting 'services'",
    is_temporary=True,
)
WITHOUT_RECORD = (BEFORE_RECORDS, BEFORE_HANDLER, NO_RECORD, NO_EVENT, UPCAST)
"""The verdicts that a message can get because it is older than its handler."""


@dataclass(frozen=True, slots=True)
class _Member:
    """A database whose service runs a group. Normally there is one.

    Attributes:
        reader: The database.
        whole: The row of the group itself.
        handlers: The rows of its current and former handlers, by message type.
        current_types: The types of its current handlers.
    """

    reader: ServiceReader
    whole: GroupRow
    handlers: Mapping[str, GroupRow]
    current_types: Collection[str]

    @property
    def is_left_behind(self) -> bool:
        """Whether the service has kept running without the group, which may have moved to another service."""
        return max(row.last_seen_at for row in self.reader.groups.rows) > self.whole.last_seen_at + STALE_SECONDS


class Group:
    """A consumer group of a topic. Services that use the same group name share one group, as they do on the broker.

    Args:
        context: The application.
        topic: The name of the topic.
        name: The name of the group.
        readers: The application's own database, and those of the other services.

    Attributes:
        topic: The name of the topic.
        name: The name of the group.
        service: The service that runs the group, or None for this application or if that is unknown.
        readers: The databases that may have the group's inbox.
        windows: See `Expectation.windows`.
    """

    def __init__(self, context: HistoryContext, topic: str, name: str, readers: Sequence[ServiceReader]) -> None:
        self.topic = topic
        self.name = name
        self._context = context
        self._own_topic = context.topics.get(topic)
        self._own_handlers = {
            handler.message_type: handler
            for handler in context.handlers
            if handler.topic.name == topic and handler.group == name
        }

        self._spec = context.spec_of(topic)
        declared = () if self._spec is None else self._spec.groups
        self._declaration = next((group for group in declared if group.name == name), None)

        self._records = {reader: reader.groups.of(topic, name) for reader in readers}
        self._members = [
            _Member(reader, record.whole, record.handlers, record.current_handlers)
            for reader, record in self._records.items()
            if record.whole is not None and record.is_handled_here
        ]

        latest = max(self._members, key=lambda member: member.whole.last_seen_at, default=None)
        self.service = None if latest is None or self._own_handlers else latest.reader.source.service
        self.readers = [reader for reader in readers if self._may_have_inbox(reader)]
        self.windows = _windows_of(self._records.values())

    def _may_have_inbox(self, reader: ServiceReader) -> bool:
        if self._records[reader].handlers:  # even if the group has moved on since
            return True
        if self._own_handlers:
            return reader.source.service is None
        return not self._members  # a service with an older version of reliamq records no groups

    @property
    def has_service(self) -> bool:
        """Whether this application runs the group, or a readable service has recorded that it does."""
        return bool(self._members or self._own_handlers)

    @property
    def is_declared(self) -> bool:
        """Whether this application declares the group."""
        return self._declaration is not None

    @property
    def current_types(self) -> set[str]:
        """The message types for which a service has recorded a handler, and not its removal."""
        return {message_type for member in self._members for message_type in member.current_types}

    def first_seen_at(self, message_type: str | None) -> float:
        """Return when any database first recorded a handler, or the group for None. Infinite if none has."""
        return recorded_since(self._records.values(), message_type)

    def retention_in(self, reader: ServiceReader) -> float | None:
        """Return for how many seconds a database keeps the group's processed ids, or None if that is unknown."""
        if rows := [row for row in self._records[reader].handlers.values() if row.evidence_seconds]:
            return max(rows, key=lambda row: row.last_seen_at).evidence_seconds

        is_own = reader.source.service is None
        return self._context.settings.worker.processed_window.total_seconds() if is_own else None

    def has_handler(self, message_type: str) -> bool:
        """Return whether the group has or had a handler for a message type."""
        return message_type in self._own_handlers or bool(self._rows_of(message_type))

    def handler_rows(self, message_type: str) -> Sequence[GroupRow]:
        """Return what each service that runs the group has recorded about its handler of a message type."""
        return [row for _, row in self._rows_of(message_type)]

    def uses_leases(self, message_type: str) -> bool:
        """Return whether the records of a message type are probably in the table of leases, and not in the inbox."""
        return any(row.evidence is Evidence.LEASE for _, row in self._rows_of(message_type))

    def expectation(self, message_type: str, *, publisher: str | None, has_trace: bool) -> Expectation:
        """Return what it means if the group has no record of a message.

        Args:
            message_type: The type of the message.
            publisher: The service that has sent it, or None for this application.
            has_trace: Whether the group has processed any message of this type. It matters only without a handler.
        """
        if not self.has_service:
            return _always(ELSEWHERE)
        if not self._rows_of(message_type):
            return self._expect_without_handler(message_type, publisher, has_trace)
        if self._own_topic is not None and self._own_topic.foreign is not None:
            return _always(EXTERNAL)
        return self._expect_handler(message_type, publisher)

    def _expect_without_handler(self, message_type: str, publisher: str | None, has_trace: bool) -> Expectation:
        topic = self._own_topic if self._own_handlers else None
        if message_type in self._own_handlers:
            return _always(NOT_RECORDED)
        if has_trace or (topic is not None and message_type in topic.reader.upcasts and not self._members):
            return _always(UNRECORDED_HANDLER)

        # A restore of the group's database can have removed the row of a handler, unless it removed the sent row too
        periods = [Period(-math.inf, NO_HANDLER)]
        if not self._own_handlers and (not self._runs_only_in(publisher) or self._is_left_behind):
            periods.append(Period(self._stale_at, STALE))

        # A worker dead-letters the types that its own topic does not know
        is_known = topic is not None and topic.knows(message_type)
        return Expectation(periods, can_skip_unseen=is_known, retired_after=self._retired_after)

    def _expect_handler(self, message_type: str, publisher: str | None) -> Expectation:
        rows = self._rows_of(message_type)
        has_proof = all(row.evidence in PROOFS for _, row in rows)
        has_events = all(row.history_seconds > 0 for _, row in rows)

        is_removed = message_type not in self.current_types
        may_have_moved = not self._own_handlers and self._is_left_behind
        is_on_record = not (is_removed or may_have_moved or any(member.reader.missing_tables for member, _ in rows))

        if is_removed:
            removed_at = max(row.last_seen_at for _, row in rows) + STALE_SECONDS
            periods = [Period(-math.inf, HANDLER_REMOVED), Period(removed_at, NO_HANDLER)]
        elif (doubt := _doubt_about_records(rows)) is not None:
            periods = [Period(-math.inf, doubt)]
        else:
            periods = self._periods_of_current_handler(rows, publisher)

        if may_have_moved:
            periods.append(Period(self._stale_at, STALE))

        return Expectation(
            periods,
            has_records=has_proof or has_events,
            retention=min(row.evidence_seconds or math.inf for _, row in rows),
            windows=self.windows,
            unchanged_since=_handler_since(rows) if is_on_record else math.inf,
            retired_after=self._retired_after,
        )

    def _periods_of_current_handler(
        self, rows: Sequence[tuple[_Member, GroupRow]], publisher: str | None
    ) -> list[Period]:
        group_since = min(member.whole.first_seen_at for member in self._members)
        handler_since = _handler_since(rows)
        periods = [Period(-math.inf, BEFORE_RECORDS)]

        if self._runs_only_in(publisher) and self._declaration is not None:
            # The database that has the sent row was recording groups already, so it would have recorded this one
            recording_since = min(row.first_seen_at for row in self._members[0].reader.groups.rows)
            receives_since = group_since - self.backfill_seconds - MARGIN_SECONDS
            if recording_since < receives_since:
                periods += [Period(recording_since, OLDER_THAN_GROUP), Period(receives_since, BEFORE_RECORDS)]

        return [*periods, Period(group_since, BEFORE_HANDLER), Period(handler_since, MISSING)]

    @property
    def backfill_seconds(self) -> float:
        """The age up to which the group may have got the messages that were on the broker when it was created."""
        if self._spec is None:
            return math.inf
        if self._declaration is not None and self._declaration.start == "latest":
            return 0.0

        keeps_finished = self._context.brokers.backend_for(self.topic).capabilities.keeps_finished
        return self._spec.retention.total_seconds() if keeps_finished else 0.0

    @property
    def _stale_at(self) -> float:
        return max(member.whole.last_seen_at for member in self._members) + STALE_SECONDS

    @property
    def _retired_after(self) -> float:
        return self._stale_at if self._declaration is None else math.inf

    @property
    def _is_left_behind(self) -> bool:
        return all(member.is_left_behind for member in self._members)

    def _runs_only_in(self, service: str | None) -> bool:
        return all(member.reader.source.service == service for member in self._members)

    def _rows_of(self, message_type: str) -> Sequence[tuple[_Member, GroupRow]]:
        return [(member, member.handlers[message_type]) for member in self._members if message_type in member.handlers]


def _handler_since(rows: Sequence[tuple[_Member, GroupRow]]) -> float:
    return max(max(row.first_seen_at, row.changed_at) for _, row in rows)


def _windows_of(records: Iterable[RecordedGroup]) -> Sequence[Window]:
    """Return the limits from every service that knows the group, because each of them can drop a dead letter."""
    windows = []
    for record in records:
        if record.whole is not None and not record.is_only_discovered:
            windows.append(Window(math.inf, record.whole.evidence_seconds))
        windows += [Window(ended_at + ROLLOUT_SECONDS, seconds) for seconds, ended_at in record.former_windows.items()]
    return windows


def _doubt_about_records(rows: Sequence[tuple[_Member, GroupRow]]) -> Verdict | None:
    """Return why the absence of a record proves nothing for a handler, or None if it does prove something."""
    for member, row in rows:
        if row.evidence is Evidence.UPCAST:
            return UPCAST
        if row.evidence not in PROOFS:
            return NO_EVENT if row.history_seconds > 0 else NO_RECORD
        if member.reader.missing_tables:
            return NO_EVENT_TABLE
    return None


def _always(verdict: Verdict) -> Expectation:
    return Expectation([Period(-math.inf, verdict)], has_records=False)


def find_groups(
    context: HistoryContext, topic: str, readers: Sequence[ServiceReader], listed: Collection[str]
) -> Sequence[Group]:
    """Return the groups of a topic that the broker has listed, the application declares, or a database has recorded."""
    spec = context.spec_of(topic)
    declared = [] if spec is None else [group.name for group in spec.groups]
    recorded = [(reader.source.service, reader.groups) for reader in readers]
    return [Group(context, topic, name, readers) for name in known_groups(topic, recorded, listed, declared)]
