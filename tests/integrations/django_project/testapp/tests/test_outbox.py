"""`outbox.add` joins the transaction of Django (O1)."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import timedelta

import pytest
from django.db import IntegrityError, connections, transaction
from sqlalchemy import select, text
from testapp.handlers import Query, queries
from testapp.models import Note
from testapp.tests.case import TABLES, Case, notes, sql

from reliamq.django import app, outbox
from reliamq.spi import TransactionRequired
from tests.support.outbox import Order, orders
from tests.support.waiting import wait_until


def pending_ids() -> list[str]:
    return [row.message_id for row in sql(select(TABLES["outbox"]))]


def is_a_transaction_blocked() -> bool:
    queries = {
        "postgresql": "SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'",
        "mysql": "SHOW GLOBAL STATUS WHERE variable_name = 'Innodb_row_lock_current_waits' AND value > 0",
    }
    query = queries.get(connections[app.alias].vendor)
    return query is None or bool(sql(text(query)))  # SQLite runs one transaction at a time


class OutboxTests(Case):
    def test_a_message_commits_or_rolls_back_with_its_transaction(self) -> None:
        with transaction.atomic(using=app.alias):
            kept = outbox.add(queries, Query())
            with suppress(LookupError), transaction.atomic(using=app.alias):
                outbox.add(queries, Query())
                raise LookupError

        assert pending_ids() == [kept]

    def test_a_message_outside_of_a_transaction_is_refused(self) -> None:
        with pytest.raises(TransactionRequired):
            outbox.add(queries, Query())

    def test_a_duplicate_pending_id_raises_an_integrity_error(self) -> None:
        with transaction.atomic(using=app.alias):
            Note.objects.create()
            outbox.add(queries, Query(), id="same")
            with pytest.raises(IntegrityError, match="ignore_duplicate=True"):
                outbox.add(queries, Query(), id="same")

        assert (notes(), pending_ids()) == ([], [])

    def test_a_duplicate_can_be_ignored(self) -> None:
        with transaction.atomic(using=app.alias):
            for _ in range(2):
                outbox.add(queries, Query(), id="same", ignore_duplicate=True)

        assert pending_ids() == ["same"]

    def test_an_ignored_message_with_another_body_is_reported(self) -> None:
        with self.assertLogs("reliamq.outbox", "ERROR") as logs, transaction.atomic(using=app.alias):
            for number in (100, 100, 250):
                outbox.add(orders, Order(account="a", number=number), id="payment-7", ignore_duplicate=True)

        (line,) = logs.output
        assert "its id is reused" in line

    def test_cancel_finds_a_message_that_is_being_rescheduled(self) -> None:
        def cancel() -> bool:
            try:
                with transaction.atomic(using=app.alias):
                    return outbox.cancel(queries, "reminder")
            finally:
                connections.close_all()

        with transaction.atomic(using=app.alias):
            outbox.add(queries, Query(), id="reminder", delay=timedelta(days=1))

        with ThreadPoolExecutor() as threads, transaction.atomic(using=app.alias):
            assert outbox.cancel(queries, "reminder")
            cancelled = threads.submit(cancel)
            wait_until(is_a_transaction_blocked)
            outbox.add(queries, Query(), id="reminder", delay=timedelta(days=2))

        assert cancelled.result()
        assert sql(select(TABLES["outbox_later"])) == []
