"""Sums the throughput of the application's own outbox and consumer groups."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from reliamq.app import Reliamq
from reliamq.topics.groups import GroupKey
from reliamq.ui.activity import notes
from reliamq.ui.activity.records import ActivityTables, RecordTable
from reliamq.ui.activity.throughput import RowCounter, Throughput

__all__ = ["Totals", "sum_totals"]


@dataclass(frozen=True, slots=True)
class Totals:
    """The throughput of this service, from the rows in its database.

    Attributes:
        sent: The messages that its outbox has sent. Direct publishes are not counted.
        handled: A message counts once for each of the service's groups that has handled it.
        failed: The failed attempts in these groups.
        is_ready: False while the figures are being measured. Repeat the request until it is true.
    """

    sent: Throughput
    handled: Throughput
    failed: Throughput
    is_ready: bool = True

    @classmethod
    def unknown(cls, note: str, *, is_ready: bool = True) -> Totals:
        return cls(Throughput(note=note), Throughput(note=note), Throughput(note=note), is_ready)


def sum_totals(app: Reliamq, records: ActivityTables, counter: RowCounter) -> Totals:
    """Return the totals. `counter` must have counted the tables of `records`."""
    is_partial = any(source.service is None for source in records.failed)
    own_tables = [table for table in records.tables if table.source.service is None]
    topics = {(spec.name, "") for spec in app.specs()}
    groups = {(handler.topic.name, handler.group) for handler in app.handlers}

    def total(tables: Sequence[RecordTable], keys: set[GroupKey], without_tables: str) -> Throughput:
        if not tables:
            return Throughput(note=notes.NOT_READ if is_partial else without_tables)

        covered = {key for table in tables for key in table.groups or keys} - records.unrecorded
        note = "" if keys <= covered else notes.PARTLY_RECORDED
        return counter.throughput(tables, keys, notes.PARTLY_READ if is_partial else note)

    of_outbox = [table for table in own_tables if table.groups is None]
    sent = total(of_outbox, topics, notes.NO_OUTBOX if app.settings.outbox.keep else notes.NOT_KEPT)
    if not groups:
        return Totals(sent, Throughput(note=notes.NO_HANDLERS), Throughput(note=notes.NO_HANDLERS))

    of_groups = [table for table in own_tables if groups.intersection(table.groups or ())]
    handled = [table for table in of_groups if not table.counts_failures]
    failed = [table for table in of_groups if table.counts_failures]
    return Totals(
        sent,
        total(handled, groups, notes.UNRECORDED if groups & records.unrecorded else notes.NOT_STARTED),
        total(failed, groups, notes.NOT_STARTED if app.settings.history.keep else notes.FAILURES_NOT_KEPT),
    )
