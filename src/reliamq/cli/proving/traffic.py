"""Tracks how many orders of a run have been applied, and how many are pending."""

from __future__ import annotations

import time

from sqlalchemy import Engine, exists, func, select

from reliamq.cli.proving.ledger import LedgerReader
from reliamq.cli.proving.plan import Plan
from reliamq.cli.proving.scenario import effects, orders
from reliamq.database import READING
from reliamq.outbox import OutboxMessage

__all__ = ["Traffic"]

MAX_COUNTING_FRACTION = 0.05
"""The maximum fraction of time spent on count queries, which compete with the processes under test."""


class Traffic:
    """The progress of a run, read from the ledger and the database. All times are on the monotonic clock.

    Attributes:
        effects: The number of applied orders.
        pending: The number of committed orders that are not applied yet.
        has_unsent: True if the outbox has rows.
        last_effect_at: When a new effect was last seen.
        last_event_at: When a new ledger event was last seen.
        flowing_since: When the first acknowledgement was seen, but at most `plan.deadline` seconds after the start.
    """

    def __init__(self, plan: Plan, engine: Engine) -> None:
        now = time.monotonic()
        self.ledger = LedgerReader(plan.ledger)
        self.effects = 0
        self.pending = 0
        self.has_unsent = False
        self.last_effect_at = now
        self.last_event_at = now
        self.flowing_since = now + plan.deadline
        self._engine = engine
        self._next_count_at = 0.0

    def poll(self) -> None:
        """Read new ledger events, and count the orders in the database if that is due."""
        if self.ledger.read():
            self.last_event_at = time.monotonic()
        if self.ledger.events["settled"]:
            self.flowing_since = min(self.flowing_since, time.monotonic())
        if time.monotonic() >= self._next_count_at:
            self.count()

    def count(self) -> None:
        """Count the committed and the applied orders in the database."""
        started_at = time.monotonic()
        with self._engine.connect() as connection:
            connection.execution_options(**{READING: True})
            committed = connection.scalar(select(func.count()).select_from(orders)) or 0
            applied = connection.scalar(select(func.count(effects.c.message_id.distinct()))) or 0
            self.has_unsent = bool(connection.scalar(select(exists(select(OutboxMessage.message_id)))))

        if applied > self.effects:
            self.effects = applied
            self.last_effect_at = time.monotonic()
        self.pending = committed - applied
        self._next_count_at = time.monotonic() + (time.monotonic() - started_at) / MAX_COUNTING_FRACTION
