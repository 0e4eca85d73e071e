"""A handler that runs again within one attempt gets its inputs as they arrived (I4)."""

import io
import threading
from contextlib import suppress

import pytest
import requests
import urllib3
from pydantic import BaseModel
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session
from sqlalchemy.orm.exc import StaleDataError

from reliamq import Backoff, Batch, Delivery, Reliamq, Saga, SagaContext
from reliamq.settings import Settings
from reliamq.testing import run

pytestmark = pytest.mark.anyio


class Transfer(BaseModel):
    cents: int = 1000


class Receipt:
    def __init__(self):
        self.cents = 1000


class Bank:
    def __init__(self):
        self.app = Reliamq(Settings(broker="memory://", database="sqlite:///unused.db"))
        self.transfers = self.app.topic("transfers", Transfer)
        self.amounts = []

    def handler(self, **options):
        return self.app.handler(self.transfers, group="fees", **{"effects": "transaction", **options})

    def deduct_fee(self, *values):
        """Change the arguments, and fail with a conflict the first two times."""
        for value in values:
            value.cents -= 30
        self.amounts.append([value.cents for value in values])
        if len(self.amounts) < 3:
            raise StaleDataError

    async def handle(self, count=1):
        async with run(self.app) as stage:
            for _ in range(count):
                await stage.publish(self.transfers, Transfer())
            await stage.advance()
            assert not stage.dead_letters


@pytest.fixture
def bank():
    return Bank()


@pytest.mark.parametrize("count", [1, 2], ids=["single", "batch"])
@pytest.mark.parametrize("is_async", [True, False], ids=["async", "def"])
async def test_a_fee_is_deducted_once(bank, is_async, count):
    async def book(transfer: Transfer, session: AsyncSession):
        bank.deduct_fee(transfer)

    def book_sync(transfer: Transfer, session: Session):
        bank.deduct_fee(transfer)

    bank.handler(batch=Batch() if count > 1 else None)(book if is_async else book_sync)
    await bank.handle(count)

    assert bank.amounts == [[970]] * (2 + count)


@pytest.mark.parametrize("count", [1, 2])
async def test_a_list_handler_gets_new_lists(bank, count):
    @bank.handler(batch=Batch())
    async def book(transfers: list[Transfer], deliveries: list[Delivery], session: AsyncSession):
        bank.deduct_fee(*[transfers.pop() for _ in range(count) if deliveries.pop()])

    await bank.handle(count)

    assert bank.amounts == [[970] * count] * 3


@pytest.mark.parametrize(("extra", "expected_calls"), [(None, 1), (threading.Lock(), 3)], ids=["plain", "uncopyable"])
async def test_the_result_of_a_call_is_unchanged(bank, extra, expected_calls):
    receipts = []

    async def charge(transfer: Transfer) -> Receipt:
        receipts.append(Receipt())
        receipts[-1].extra = extra
        return receipts[-1]

    @bank.handler(call=charge)
    async def book(transfer: Transfer, receipt: Receipt, session: AsyncSession):
        bank.deduct_fee(transfer, receipt)

    await bank.handle()

    assert (bank.amounts, len(receipts)) == ([[970, 970]] * 3, expected_calls)


async def test_a_result_that_the_failed_run_has_not_changed_keeps_its_identity(bank):
    declined = Receipt()
    seen = []

    async def charge(transfer: Transfer) -> Receipt:
        return declined

    @bank.handler(call=charge)
    async def book(transfer: Transfer, receipt: Receipt, session: AsyncSession):
        seen.append(receipt is declined)
        bank.deduct_fee(transfer)

    await bank.handle()

    assert (seen, bank.amounts) == ([True] * 3, [[970]] * 3)


async def test_each_run_can_read_a_streamed_response(bank):
    bodies = []

    async def download(transfer: Transfer) -> requests.Response:
        response = requests.Response()
        response.raw = urllib3.HTTPResponse(io.BytesIO(b"receipt"), preload_content=False)
        return response

    @bank.handler(call=download)
    async def book(transfer: Transfer, response: requests.Response, session: AsyncSession):
        bodies.append(response.raw.read())
        bank.deduct_fee()

    await bank.handle()

    assert bodies == [b"receipt"] * 3


async def test_a_permanent_conflict_does_not_repeat_a_call_forever(bank):
    receipts = []

    async def charge(transfer: Transfer) -> Receipt:
        receipts.append(Receipt())
        receipts[-1].extra = threading.Lock()
        return receipts[-1]

    @bank.handler(call=charge, retry=Backoff(attempts=1))
    async def book(transfer: Transfer, receipt: Receipt, session: AsyncSession):
        if len(receipts) <= 10:
            raise StaleDataError

    async with run(bank.app) as stage:
        await stage.publish(bank.transfers, Transfer())
        await stage.advance()

        assert len(stage.dead_letters) == 1


async def test_a_middleware_that_retries_passes_a_new_message(bank):
    @bank.app.middleware
    async def retry(delivery, call_next):
        for _ in range(3):
            with suppress(StaleDataError):
                await call_next()

    @bank.handler(effects="repeatable")
    async def book(transfer: Transfer):
        bank.deduct_fee(transfer)

    await bank.handle()

    assert bank.amounts == [[970]] * 3


async def test_a_saga_step_gets_a_new_message(bank):
    fees = Saga("fees", Transfer)

    @fees.start(bank.transfers, id=lambda _: "one")
    def start(transfer: Transfer, saga: SagaContext) -> Transfer:
        bank.deduct_fee(transfer)
        return transfer

    bank.app.include_saga(fees)
    await bank.handle()

    assert bank.amounts == [[970]] * 3
