"""``outbox.add`` joins the transaction of Django (O1)."""

from contextlib import suppress

import pytest
from django.db import IntegrityError, transaction
from sqlalchemy import select
from trials.handlers import Query, queries
from trials.models import Note
from trials.tests.case import TABLES, Case, notes, sql

from reliamq.django import app, outbox
from reliamq.spi import TransactionRequired


def waiting() -> list[str]:
    return [row.message_id for row in sql(select(TABLES["outbox"]))]


class OutboxTests(Case):
    def test_a_message_shares_the_fate_of_its_transaction(self) -> None:
        with transaction.atomic(using=app.alias):
            kept = outbox.add(queries, Query())
            with suppress(LookupError), transaction.atomic(using=app.alias):
                outbox.add(queries, Query())
                raise LookupError

        assert waiting() == [kept]

    def test_a_message_outside_of_a_transaction_is_refused(self) -> None:
        with pytest.raises(TransactionRequired):
            outbox.add(queries, Query())

    def test_an_id_that_waits_already_fails_as_an_error_of_the_orm_does(self) -> None:
        with transaction.atomic(using=app.alias):
            Note.objects.create()
            outbox.add(queries, Query(), id="same")
            with pytest.raises(IntegrityError):
                outbox.add(queries, Query(), id="same")

        assert (notes(), waiting()) == ([], [])
