"""Counts how many orders of a proof have taken effect, and how many are still on their way."""

from __future__ import annotations

import time

from sqlalchemy import Engine, exists, func, select

from reliamq.database import READING
from reliamq.outbox import OutboxMessage
from reliamq.proving.ledger import LedgerReader
from reliamq.proving.plan import Plan
from reliamq.proving.scenario import effects, orders

__all__ = ["Traffic"]

COUNTING_AT_MOST = 0.05
"""The largest part of the time that may go into counting, because the processes that work lose this time."""


class Traffic:
    """Knows how many orders have taken effect (`effects`), and how many committed orders have not (`on_their_way`).

    has_unsent: True if the outbox has rows.  The times below are in monotonic seconds.
    moved_at: when a new effect was last seen.  heard_at: when a new line in a process's ledger file was last seen.
    flows_since: when the first acknowledgement was seen, but at the latest `plan.deadline` seconds after the start.
    """

    def __init__(self, plan: Plan, engine: Engine) -> None:
        self.ledger = LedgerReader(plan.ledger)
        self.effects = self.on_their_way = 0
        self.has_unsent = False
        self.moved_at = self.heard_at = time.monotonic()
        self.flows_since = self.moved_at + plan.deadline
        self._engine = engine
        self._count_at = 0.0

    def look(self) -> None:
        """Read the new notes of the processes, and from time to time count the orders in the database."""
        if self.ledger.read():
            self.heard_at = time.monotonic()
        if self.ledger.said["settled"]:
            self.flows_since = min(self.flows_since, time.monotonic())
        if time.monotonic() >= self._count_at:
            self.count()

    def count(self) -> None:
        """Count in the database how many orders were committed and how many have taken effect."""
        began = time.monotonic()
        with self._engine.connect() as connection:
            connection.execution_options(**{READING: True})
            committed = connection.scalar(select(func.count()).select_from(orders)) or 0
            applied = connection.scalar(select(func.count(effects.c.message_id.distinct()))) or 0
            self.has_unsent = bool(connection.scalar(select(exists(select(OutboxMessage.message_id)))))
        if applied > self.effects:
            self.effects, self.moved_at = applied, time.monotonic()
        self.on_their_way = committed - applied
        self._count_at = time.monotonic() + (time.monotonic() - began) / COUNTING_AT_MOST
