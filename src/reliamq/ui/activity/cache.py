"""Measures throughput and latency in the background, only while a page shows them."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping
from dataclasses import dataclass, field

from reliamq.app import Reliamq, databases_of
from reliamq.history.storage.sources import open_sources
from reliamq.telemetry import otel
from reliamq.topics.groups import GroupKey
from reliamq.ui.activity import notes
from reliamq.ui.activity.latency import Latency, measure_latency
from reliamq.ui.activity.records import ActivityTables, find_records
from reliamq.ui.activity.throughput import RowCounter, Throughput
from reliamq.ui.activity.totals import Totals, sum_totals
from reliamq.ui.background import BackgroundTasks, describe_cause, with_timeout

__all__ = ["Activity", "ActivityCache", "row_limit"]

MAX_ROWS = 200_000
"""The most rows that one measurement reads from a table. Tenants share this limit, down to the next one."""
MIN_ROWS = 2000
MIN_TTL_SECONDS = 10.0
TTL_FACTOR = 10
"""A measurement is cached for at least this many times its duration."""
MAX_STALE_SECONDS = 60.0
"""How long after its expiry a measurement is still shown while the next one runs."""
WAIT_SECONDS = 1.5


def row_limit(tenants: int) -> int:
    """Return how many rows a query may read from a table of each of this many tenants."""
    return max(MAX_ROWS // tenants, MIN_ROWS) if tenants else MAX_ROWS


@dataclass(frozen=True, slots=True)
class Activity:
    """The result of one measurement.

    Attributes:
        is_ready: False while the first measurement runs.
        note: Explains every figure that the measurement lacks.
    """

    rates: Mapping[GroupKey, Throughput] = field(default_factory=dict)
    latencies: Mapping[GroupKey, Latency] = field(default_factory=dict)
    troubles: list[str] = field(default_factory=list)
    is_ready: bool = True
    note: str = ""
    totals: Totals | None = None

    def sent(self, topic: str) -> Throughput:
        return self.handled(topic, "")

    def handled(self, topic: str, group: str) -> Throughput:
        return self.rates.get((topic, group), Throughput(note=self.note))

    def latency(self, topic: str, group: str) -> Latency:
        return self.latencies.get((topic, group), Latency(note=self.handled(topic, group).note))


class ActivityCache:
    """Runs one measurement at a time, and shares its result between requests."""

    def __init__(self, app: Reliamq, background: BackgroundTasks) -> None:
        self._app = app
        self._background = background
        self._counter = RowCounter()
        self._lock = asyncio.Lock()
        self._results: dict[str | None, tuple[Activity, float]] = {}
        self._running: dict[str | None, asyncio.Task[None]] = {}

    async def get(self, topic: str | None, *, wait: bool = True) -> Activity:
        """Return the throughput of all topics, and the latency of the groups of `topic`, without a long wait."""
        if not databases_of(self._app).has_outbox:
            return Activity(note=notes.NO_DATABASE)

        if self._cached(topic, grace=0) is None and topic not in self._running:
            self._running[topic] = self._background.start(self._refresh(topic))
            if wait:
                await asyncio.wait([self._running[topic]], timeout=WAIT_SECONDS)
        return self._cached(topic, grace=MAX_STALE_SECONDS) or Activity(is_ready=False, note=notes.NOT_READY)

    async def totals(self) -> Totals:
        """Return the throughput of this service. This waits briefly only if there is no recent measurement."""
        activity = await self.get(None, wait=self._cached(None, grace=MAX_STALE_SECONDS) is None)
        return activity.totals or Totals.unknown(activity.note, is_ready=activity.is_ready)

    def _cached(self, topic: str | None, *, grace: float) -> Activity | None:
        activity, expires_at = self._results.get(topic, (None, 0))
        return activity if time.monotonic() < expires_at + grace else None

    async def _refresh(self, topic: str | None) -> None:
        async with self._lock:
            started_at = time.monotonic()
            try:
                with otel.quiet():
                    activity = await with_timeout(self._measure(topic))
            except Exception as error:  # shown on the page
                trouble = f"Throughput and latency cannot be read: {describe_cause(error)}"
                activity = Activity(troubles=[trouble], note=notes.NOT_READ)

        # After an error, the duration is mostly that of a timeout, and says nothing about the load
        busy_seconds = 0 if activity.troubles else time.monotonic() - started_at
        self._results[topic] = (activity, time.monotonic() + max(MIN_TTL_SECONDS, TTL_FACTOR * busy_seconds))
        del self._running[topic]

    async def _measure(self, topic: str | None) -> Activity:
        specs = self._app.specs()
        groups = [(spec.name, group.name) for spec in specs for group in spec.groups]

        async with databases_of(self._app) as databases, open_sources(databases) as sources:
            await databases.start_refreshing()  # otherwise each tenant's engine would list the tenants again
            records = await find_records(sources, self._app.settings.outbox.keep.total_seconds())
            tenants = {table.source.tenant for table in records.tables} - {None}
            limit = row_limit(len(tenants))
            for table in records.tables:
                if table.source not in records.failed:
                    async with records.reading(table.source):
                        await self._counter.update(table, limit)
            self._counter.keep_only(records.tables)

            measured = [group for group in groups if group[0] == topic and records.handled_by(group)]
            latencies = {group: await measure_latency(records, group, limit) for group in measured}

        rates = {(spec.name, ""): self._sent(records, spec.name) for spec in specs}
        rates |= {group: self._handled(records, group) for group in groups}
        return Activity(rates, latencies, records.troubles, totals=sum_totals(self._app, records, self._counter))

    def _sent(self, records: ActivityTables, topic: str) -> Throughput:
        keeps_rows = bool(self._app.settings.outbox.keep)
        if not records.sent():
            return Throughput(note=notes.NO_OUTBOX if keeps_rows else notes.NOT_KEPT)

        throughput = self._counter.throughput(records.sent(), {(topic, "")})
        if not keeps_rows and not any(rate.per_second for rate in throughput.rates):
            return Throughput(note=notes.NOT_KEPT)  # other services have sent nothing, but this one may have
        return throughput

    def _handled(self, records: ActivityTables, group: GroupKey) -> Throughput:
        if tables := records.handled_by(group):
            return self._counter.throughput(
                tables, {group}, notes.PARTLY_RECORDED if group in records.unrecorded else ""
            )
        if group in records.unrecorded:
            return Throughput(note=notes.UNRECORDED)
        if records.failed:
            return Throughput(note=notes.NOT_READ)

        is_own = any((handler.topic.name, handler.group) == group for handler in self._app.handlers)
        return Throughput(note=notes.NOT_REGISTERED if is_own else notes.OTHER_SERVICE)
