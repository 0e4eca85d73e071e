"""A handler with `call=` makes its call outside `atomic()`, and commits the result with the ORM (I6)."""

from unittest import mock

from django.db import connections, transaction
from pydantic import BaseModel
from sqlalchemy import select
from testapp.handlers import FAST_RETRY
from testapp.models import Note
from testapp.tests.case import TABLES, Case, notes, sql, work_until

from reliamq import IdempotencyKey
from reliamq.django import app, outbox
from shop.topics import OrderPlaced, orders


class Charge(BaseModel):
    number: int


class Receipt(BaseModel):
    reference: str


class CallTests(Case):
    def setUp(self) -> None:
        super().setUp()
        self.enterContext(mock.patch.dict(app._registry.topics))
        self.enterContext(mock.patch.dict(app._registry.handlers))
        self.charges = app.topic("charges", Charge, key=lambda _: "in order")
        self.keys: list[str] = []

    def check(self, call: object) -> None:
        """The first message fails once after its write, and is delivered twice."""
        failures = [ValueError()]

        @app.handler(self.charges, group="payments", effects="transaction", call=call, retry=FAST_RETRY)
        def store(charge: Charge, reference: str) -> None:
            Note.objects.create(text=f"{charge.number}: {reference}")
            if failures:
                raise failures.pop()

        for number in (1, 1, 2):
            with transaction.atomic(using=app.alias):
                outbox.add(self.charges, Charge(number=number), id=f"charge-{number}")
            work_until(lambda: not sql(select(TABLES["outbox"])))
        work_until(lambda: len(notes()) == 2)

        assert notes() == ["1: 0 notes", "2: 1 notes"]
        assert set(self.keys[:-1]) == {self.keys[0]} != {self.keys[-1]}
        assert len(self.keys) == 3

    def test_a_plain_def_runs_outside_a_transaction(self) -> None:
        def call(key: IdempotencyKey) -> str:
            assert not connections[app.alias].in_atomic_block
            assert connections[app.alias].connection is None
            self.keys.append(key)
            return f"{Note.objects.count()} notes"

        self.check(call)

    def test_the_example_of_the_manual_stores_the_receipt(self) -> None:
        provider = mock.Mock(**{"charge.return_value": Receipt(reference="ch_1")})

        def charge_card(placed: OrderPlaced, key: IdempotencyKey) -> Receipt:
            return provider.charge(placed.account, placed.amount, idempotency_key=key)

        @app.handler(orders, group="payments", effects="transaction", call=charge_card)
        def store_receipt(placed: OrderPlaced, receipt: Receipt) -> None:
            Note.objects.create(text=f"order {placed.order} is paid: {receipt.reference}")

        with transaction.atomic(using=app.alias):
            outbox.add(orders, OrderPlaced(order=7, account="ada", amount=5))
        work_until(lambda: "order 7 is paid: ch_1" in notes())

        provider.charge.assert_called_once_with("ada", 5, idempotency_key=mock.ANY)

    def test_the_call_may_be_async(self) -> None:
        async def call(key: IdempotencyKey) -> str:
            self.keys.append(key)
            return f"{await Note.objects.acount()} notes"

        self.check(call)
