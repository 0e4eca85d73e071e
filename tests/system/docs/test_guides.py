"""The programs of the guides to publishing and consuming work as written."""

from __future__ import annotations

import importlib
import sys
import textwrap
import tomllib
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from email.utils import format_datetime
from pathlib import Path
from typing import Any

import httpx
import pytest
from pydantic import BaseModel
from sqlalchemy import BigInteger, Column, Integer, MetaData, String, Table, text
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import registry

from reliamq import Backoff, Delivery, Durability, Reliamq, outbox
from reliamq.database import open_engine
from reliamq.settings import load_settings
from reliamq.testing import run
from tests.support.docs import BLOCKS, python, titled, untitled

pytestmark = pytest.mark.anyio

GUIDES = (
    "publishing",
    "handlers",
    "batches",
    "idempotency",
    "retries",
    "http-api",
    "circuit-breaker",
    "delayed-messages",
    "large-messages",
)
PAGES = {f"guides/{name}.md" for name in GUIDES}
PROGRAMS = {block.title: block.text for block in BLOCKS if block.page in PAGES and block.title.endswith(".py")}

TABLES = MetaData()
Table("accounts", TABLES, Column("name", String(50)), Column("balance", Integer))
Table("sales", TABLES, Column("account", String(50)), Column("amount", Integer))
Table("ledger", TABLES, Column("account", String(50)), Column("amount", Integer))
Table("payments", TABLES, Column("account", String(50)), Column("reference", String(50)))
Table("report", TABLES, Column("body", String(50)), Column("token", BigInteger))
ORDERS = Table("orders", TABLES, Column("number", Integer, primary_key=True))

Load = Callable[[str], Any]


class Trigger(BaseModel):
    """Starts a handler that a test adds."""


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """A folder with the programs of the guides and the settings of the quickstart."""
    for title, program in PROGRAMS.items():
        (tmp_path / title).write_text(program)
    (tmp_path / "reliamq.toml").write_text(titled("quickstart.md", "reliamq.toml"))
    return tmp_path


@pytest.fixture
def load(folder: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Load]:
    """Import a program of the guides. Each test gets new modules."""
    monkeypatch.syspath_prepend(folder)
    yield importlib.import_module

    for title in PROGRAMS:
        sys.modules.pop(title.removesuffix(".py"), None)


async def run_snippet(page: str, beginning: str, **names: object) -> None:
    """Run an untitled block as the body of an async function, with these global names."""
    body = textwrap.indent(untitled(page, "python", beginning), "    ")
    namespace: dict[str, Any] = {"outbox": outbox, **names}
    exec(f"async def snippet():\n{body}", namespace)  # noqa: S102  # the code is from the manual
    await namespace["snippet"]()


async def column(app: Reliamq, query: str) -> list[Any]:
    async with app.transaction() as session:
        return list(await session.scalars(text(query)))


# --- publishing ------------------------------------------------------------------------------------------------------

CONSUME_BOTH = """
import anyio
import print_orders

async def main():
    stop = anyio.Event()
    lines = []

    def record(line):
        print(line)
        lines.append(line)
        if len(lines) == 2:
            stop.set()

    print_orders.print = record
    async with print_orders.app as app, anyio.create_task_group() as tasks:
        tasks.start_soon(app.run_worker, stop)
        tasks.start_soon(app.run_relay, stop)

anyio.run(main)
"""


@pytest.mark.full("tutorial")
def test_both_ways_to_publish_reach_the_first_handler(folder: Path) -> None:
    python(folder, "publish_order.py")
    assert python(folder, "publish_directly.py") == "stored\n"

    assert sorted(python(folder, "-c", CONSUME_BOTH).splitlines()) == ["ada pays 5", "eve pays 7"]


@pytest.mark.full
async def test_an_invoice_over_the_limit_of_the_broker_is_archived(
    load: Load, capsys: pytest.CaptureFixture[str]
) -> None:
    program = load("invoice_archive")
    async with run(program.app) as stage:
        await stage.publish(program.invoices, program.Invoice(account="ada", document="x" * 3_000_000))
        await stage.settled()

    assert capsys.readouterr().out == "ada: 3000000 characters\n"


async def test_a_message_commits_with_the_rows_of_the_caller(load: Load) -> None:
    class Order: ...

    registry().map_imperatively(Order, ORDERS)
    program = load("publish_order")
    placed = program.OrderPlaced(order=1, account="ada", amount=5)

    async with run(program.app, metadata=TABLES) as stage:
        async with open_engine(program.app.settings.database) as engine, AsyncSession(engine) as session:
            names = {"session": session, "order": Order(), "orders": program.orders, "placed": placed}
            await run_snippet("guides/publishing.md", "async with session.begin()", **names)
        await stage.settled()

        assert stage.published(program.orders) == [placed]
        assert await column(program.app, "SELECT number FROM orders") == [1]


# --- handlers --------------------------------------------------------------------------------------------------------


async def test_dependencies_and_middleware_are_used(load: Load, capsys: pytest.CaptureFixture[str]) -> None:
    program = load("order_mail")
    load("order_middleware")

    async with run(program.app) as stage:
        await stage.publish(program.orders, program.OrderPlaced(order=1, account="ada", amount=5))
        await stage.settled()

    printed = capsys.readouterr().out
    assert "to ada: we have received order 1" in printed
    assert printed.count("OrderPlaced done, attempt 1") == 2


async def test_each_message_type_reaches_its_handler(load: Load, capsys: pytest.CaptureFixture[str]) -> None:
    program = load("warehouse_handlers")

    async with run(program.app) as stage:
        await stage.publish(program.orders, program.OrderPlaced(order=1))
        await stage.publish(program.orders, program.OrderCancelled(order=1))
        await stage.settled()

    assert capsys.readouterr().out == "reserve order 1\nrelease order 1\n"


async def test_the_lifespan_surrounds_the_application(load: Load, capsys: pytest.CaptureFixture[str]) -> None:
    async with run(load("app_lifespan").app):
        assert capsys.readouterr().out == "starting\n"

    assert capsys.readouterr().out == "stopped\n"


@pytest.mark.full
async def test_both_kinds_of_batch_write_their_rows(load: Load) -> None:
    program = load("sales_ledger")

    async with run(program.app, metadata=TABLES) as stage:
        for amount in (5, 7):
            await stage.publish(program.orders, program.OrderPlaced(order=amount, account="ada", amount=amount))
        await stage.settled()

        assert await column(program.app, "SELECT amount FROM sales") == [5, 7]
        assert await column(program.app, "SELECT amount FROM ledger") == [5, 7]


# --- idempotency and locks -------------------------------------------------------------------------------------------


async def test_a_deposit_that_is_delivered_twice_is_credited_once(load: Load) -> None:
    program = load("apply_deposits")

    async with run(program.app, metadata=TABLES, deliver_twice=True) as stage:
        async with program.app.transaction() as session:
            await session.execute(text("INSERT INTO accounts VALUES ('ada', 0)"))
        await stage.publish(program.deposits, program.Deposit(account="ada", amount=5))
        await stage.settled()

        assert await column(program.app, "SELECT balance FROM accounts") == [5]


async def test_the_message_of_a_retried_handler_takes_effect_once(load: Load) -> None:
    program = load("apply_deposits")
    app = Reliamq()
    triggers = app.topic("triggers", Trigger)
    receipts = app.topic("receipts", program.Deposit)
    deposit = program.Deposit(account="ada", amount=5)
    app.handler(receipts, group="balances", effects="transaction")(program.credit)

    @app.handler(triggers, group="receipts", effects="transaction")
    async def publish_and_fail_once(trigger: Trigger, delivery: Delivery, session: AsyncSession) -> None:
        names = {"session": session, "receipts": receipts, "receipt": deposit}
        await run_snippet("guides/idempotency.md", "outbox.add(session, receipts", **names)
        if delivery.attempt == 1:
            raise ConnectionError

    async with run(app, metadata=TABLES) as stage:
        async with app.transaction() as session:
            await session.execute(text("INSERT INTO accounts VALUES ('ada', 0)"))
        await stage.publish(triggers, Trigger())
        await stage.advance()

        assert len(stage.retried) == 1
        assert await column(app, "SELECT balance FROM accounts") == [5]


@pytest.mark.full("tutorial")
def test_the_lock_is_taken(folder: Path) -> None:
    assert python(folder, "locked_report.py") == "writing the report\n"


async def test_a_write_with_an_older_fencing_token_changes_nothing() -> None:
    app = Reliamq()

    async with run(app, metadata=TABLES):
        async with app.transaction() as session:
            await session.execute(
                text("INSERT INTO report VALUES ('older holder', 0), ('newer holder', :token)"), {"token": 2**62}
            )
        await run_snippet("guides/idempotency.md", "async with app.lock", app=app, text=text, body="written")

        assert await column(app, "SELECT body FROM report ORDER BY token") == ["written", "newer holder"]


def test_the_settings_of_the_pages_exist() -> None:
    leases = tomllib.loads(untitled("guides/idempotency.md", "toml", "leases"))
    durability = tomllib.loads(untitled("concepts/durability.md", "toml", "durability"))

    assert load_settings(**leases).leases == "redis://r1"
    assert load_settings(**durability).durability is Durability.DEVELOPMENT


# --- retries, rate limits and schedules ------------------------------------------------------------------------------


async def test_a_transient_error_is_retried(load: Load, capsys: pytest.CaptureFixture[str]) -> None:
    program = load("retry_policy")

    async with run(program.app) as stage:
        await stage.publish(program.exports, program.Export(report=1))
        await stage.advance()

    assert capsys.readouterr().out == "exported report 1 in attempt 3\n"


async def test_a_handler_chooses_a_delay_or_a_dead_letter(load: Load, capsys: pytest.CaptureFixture[str]) -> None:
    program = load("retry_signals")

    async with run(program.app) as stage:
        for report in (-1, 1):
            await stage.publish(program.exports, program.Export(report=report))
        await stage.settled()
        program.finished_reports.add(1)

        await stage.advance(minutes=9)
        assert "archived" not in capsys.readouterr().out
        await stage.advance(minutes=2)
        assert "archived report 1" in capsys.readouterr().out
        assert [(letter.group, letter.attempts) for letter in stage.dead_letters] == [("archive", 1)]


async def test_the_hook_publishes_a_message_for_a_dead_letter(load: Load) -> None:
    program = load("retry_signals")
    hooks = load("retry_hooks")

    async with run(program.app) as stage:
        await stage.publish(program.exports, program.Export(report=-1), id="export-1")
        await stage.settled()

        (failed,) = stage.published(hooks.failures)
        assert failed.message_id == "export-1"
        assert "the report number is invalid" in failed.reason


async def test_the_policy_for_specific_exceptions_is_valid() -> None:
    await run_snippet("guides/retries.md", "policy", Backoff=Backoff)


@pytest.mark.full
async def test_the_rate_limit_spreads_the_calls(load: Load, capsys: pytest.CaptureFixture[str]) -> None:
    program = load("send_texts")

    async with run(program.app) as stage:
        for phone in "abc":
            await stage.publish(program.texts, program.TextMessage(phone=phone))
        await stage.advance()

        assert sorted(capsys.readouterr().out.splitlines()) == ["texting a", "texting b", "texting c"]
        assert stage.retried == []


async def test_the_schedule_runs_every_night(load: Load, capsys: pytest.CaptureFixture[str]) -> None:
    async with run(load("nightly_close").app) as stage:
        await stage.advance(hours=26)  # a day can have 25 hours

    assert capsys.readouterr().out.startswith("closing ")


# --- calling an HTTP API ---------------------------------------------------------------------------------------------


@pytest.mark.full
async def test_the_test_of_the_http_guide_passes(load: Load) -> None:
    await load("test_charge_resilient").test_every_attempt_sends_the_same_key()


@pytest.mark.full
@pytest.mark.parametrize(
    ("module", "answers", "counted", "published"),
    [
        ("charge_basic", [500, 201], 1, ["Receipt"]),
        ("charge_resilient", [None, 503, None, 503, 201], 0, ["Receipt"]),
        ("charge_resilient", [429, 401, 201], 2, ["Receipt"]),
        ("charge_resilient", [402], 0, ["Declined"]),
        ("charge_resilient", [422], 0, []),
    ],
)
async def test_each_answer_of_the_provider_has_the_documented_result(
    load: Load, module: str, answers: list[int | None], counted: int, published: list[str]
) -> None:
    """None stands for a connection error."""
    program = load(module)
    keys: list[str] = []

    def provider(request: httpx.Request) -> httpx.Response:
        status = answers[len(keys)]
        keys.append(request.headers["Idempotency-Key"])
        if status is None:
            raise httpx.ConnectError("refused")
        return httpx.Response(status, json={"id": "ch_1"})

    client = httpx.AsyncClient(transport=httpx.MockTransport(provider), base_url="https://mock")
    async with client, run(program.app, metadata=TABLES, deliver_twice=True) as stage:
        stage.replace(httpx.AsyncClient, client)
        await stage.publish(program.charges, program.Charge(account="ada", cents=500), id="charge-1")
        await stage.advance()

        is_basic = module == "charge_basic"
        results = stage.published(program.receipts if is_basic else program.results)

        assert keys == [keys[0]] * len(answers)
        assert (len(stage.retried), len(stage.dead_letters)) == (counted, 0 if published else 1)
        assert [type(result).__name__ for result in results] == published
        assert await column(program.app, "SELECT reference FROM payments") == (["ch_1"] if is_basic else [])


@pytest.mark.full
async def test_a_worker_opens_the_shared_client_and_closes_it(load: Load) -> None:
    app: Reliamq = load("charge_basic").app
    triggers = app.topic("triggers", Trigger)
    clients: list[httpx.AsyncClient] = []

    @app.handler(triggers, group="probe", effects="repeatable")
    async def remember(trigger: Trigger, client: httpx.AsyncClient) -> None:  # makes no request
        clients.append(client)

    async with run(app) as stage:
        await stage.publish(triggers, Trigger())
        await stage.settled()
        assert [client.is_closed for client in clients] == [False]

    assert clients[0].is_closed


def test_retry_after_is_read_as_seconds_or_as_a_date(load: Load) -> None:
    retry_delay = load("charge_resilient").retry_delay

    def seconds(value: str) -> Any:
        return retry_delay(httpx.Response(429, headers={"Retry-After": value})).total_seconds()

    tomorrow = format_datetime(datetime.now(UTC) + timedelta(days=1), usegmt=True)
    assert seconds(tomorrow) == pytest.approx(86_400, rel=0.01)
    assert seconds("120") == 120
    assert seconds("Wed, 21 Oct 2015 07:28:00 GMT") == 0
    assert [seconds(malformed) for malformed in ("", "soon", "-5")] == [10, 10, 10]
