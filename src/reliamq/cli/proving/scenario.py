"""The prover's workload: orders that change account balances.

An application stores an order and an outbox row in one transaction. A worker stores the order's effect and the new
balance in one transaction. The effects table has no unique constraint on messages, so duplicates are visible.
"""

from __future__ import annotations

import json
import math
import random
from collections.abc import Callable, Iterator, Sequence
from datetime import timedelta
from itertools import count
from typing import Any, NamedTuple

import sqlalchemy as sa
from pydantic import BaseModel
from sqlalchemy.ext.asyncio import AsyncEngine
from sqlalchemy.orm import Session

from reliamq.app import Reliamq
from reliamq.cli.proving.plan import Plan, Release
from reliamq.database import BY_BYTES, now_seconds
from reliamq.deployment.migration.backend import MigratingBackend
from reliamq.handlers import Backoff
from reliamq.outbox import OutboxMessage
from reliamq.settings import OutboxSettings, ReconcileSettings, RelaySettings, WorkerSettings
from reliamq.settings.model import load_command_settings
from reliamq.spi import Backend, ConfigurationError, Delivery, GroupSpec, TopicSpec
from reliamq.topics import Topic
from reliamq.topics.json.exact import ExactFloat

GROUP = "accounting"
RETRY = Backoff(attempts=50, first=timedelta(milliseconds=50), ceiling=timedelta(seconds=1))
LEASE = timedelta(seconds=2)
"""Short, so that the work of a killed process is taken over quickly."""
MAX_ACCOUNT_CHARACTERS = 200
ROLLED_BACK_EVERY = 20


class Order(BaseModel):
    """The message about an order.

    Attributes:
        order: The order's index in the run.
        number: The order's sequence number within its account.
        body: The line of `--input`, if any.
    """

    order: int
    account: str
    amount: int
    number: int
    body: dict[str, Any] | None = None


class PlannedOrder(NamedTuple):
    """An order that a run will place.

    Attributes:
        order: The order's index in the run, from 0.
        body: The line of `--input`, if any.
    """

    order: int
    account: str
    body: dict[str, Any] | None

    @property
    def is_rolled_back(self) -> bool:
        """True if the order's transaction is rolled back on purpose."""
        return self.order % ROLLED_BACK_EVERY == ROLLED_BACK_EVERY - 1

    @property
    def amount(self) -> int:
        """The amount by which the order changes the account's balance."""
        return self.order % 97 + 1

    def numbered(self, number: int) -> Order:
        """Return the message about the order, given its sequence number within its account."""
        return Order(order=self.order, account=self.account, amount=self.amount, number=number, body=self.body)


tables = sa.MetaData()
orders = sa.Table(
    "prove_orders",
    tables,
    sa.Column("order", sa.Integer, primary_key=True, autoincrement=False),
    sa.Column("message_id", sa.String(64), nullable=False),
    sa.Column("account", sa.String(MAX_ACCOUNT_CHARACTERS), nullable=False),
    sa.Column("number", sa.Integer, nullable=False),
    sa.Column("amount", sa.Integer, nullable=False),
    sa.Column("committed_at", sa.Double, nullable=False, default=now_seconds()),
)
accounts = sa.Table(
    "prove_accounts",
    tables,
    sa.Column("name", sa.String(MAX_ACCOUNT_CHARACTERS), primary_key=True),
    sa.Column("numbers", sa.Integer, nullable=False, default=0),  # how many orders were placed
    sa.Column("balance", sa.BigInteger, nullable=False, default=0),  # the sum of their effects
    **BY_BYTES,
)
effects = sa.Table(
    "prove_effects",
    tables,
    sa.Column("place", sa.BigInteger().with_variant(sa.Integer, "sqlite"), primary_key=True, autoincrement=True),
    sa.Column("message_id", sa.String(64), nullable=False),
    sa.Column("account", sa.String(MAX_ACCOUNT_CHARACTERS), nullable=False),
    sa.Column("number", sa.Integer, nullable=False),
    sa.Column("amount", sa.Integer, nullable=False),
    sa.Column("applied_at", sa.Double, nullable=False, default=now_seconds()),
)

# Statements are built once, because building one costs more than the database's work.
_this_account = accounts.c.name == sa.bindparam("account")
INCREMENT_NUMBER = sa.update(accounts).where(_this_account).values(numbers=accounts.c.numbers + 1)
READ_NUMBER = sa.select(accounts.c.numbers).where(_this_account)
INSERT_ORDER = sa.insert(orders)
CHANGE_BALANCE = sa.update(accounts).where(_this_account).values(balance=accounts.c.balance + sa.bindparam("amount"))
INSERT_EFFECT = sa.insert(effects)


async def remove_unsent(engine: AsyncEngine) -> None:
    """Delete the outbox rows that an earlier, interrupted run left behind.

    Raises:
        ConfigurationError: `reset_tables` would drop a table of another application.
    """
    async with engine.begin() as connection:
        await connection.run_sync(_check_table_ownership)
        await connection.run_sync(tables.create_all)
        own_ids = sa.select(orders.c.message_id)
        await connection.execute(sa.delete(OutboxMessage).where(OutboxMessage.message_id.in_(own_ids)))


def _check_table_ownership(connection: sa.Connection) -> None:
    inspector = sa.inspect(connection)
    for name, table in tables.tables.items():
        if not inspector.has_table(name):
            continue

        columns = {column["name"] for column in inspector.get_columns(name)}
        if columns != set(table.c.keys()):
            raise ConfigurationError(
                f"the database has a table {name} of another application, which the prover would drop; "
                "give the prover a dedicated database"
            )


async def reset_tables(engine: AsyncEngine, plan: Plan) -> None:
    """Recreate the prover's tables, and insert a row for each account."""
    names = _account_names(plan.keys) if plan.bodies is None else {planned.account for planned in orders_of(plan)}
    async with engine.begin() as connection:
        await connection.run_sync(tables.drop_all)
        await connection.run_sync(tables.create_all)
        await connection.execute(sa.insert(accounts), [{"name": name} for name in sorted(names)])


def orders_of(plan: Plan) -> Iterator[PlannedOrder]:
    """Yield the orders of a run, deterministically. The sequence is infinite if `plan.messages` is None."""
    if plan.bodies is not None:
        with plan.bodies.open("rb") as lines:
            for order, line in enumerate(lines):
                body = load_body(line)
                yield PlannedOrder(order, account_of(order, body, plan.keys), body)
        return

    generator = random.Random(plan.seed)  # noqa: S311  # repeatable, not secret
    names = _account_names(plan.keys)
    for order in count() if plan.messages is None else range(plan.messages):
        yield PlannedOrder(order, generator.choice(names), None)


def load_body(line: bytes) -> Any:
    """Parse a line of `--input`. A number that a float would round is kept as a string."""
    return json.loads(line.decode(), parse_float=_float_or_literal)


def _float_or_literal(literal: str) -> float | str:
    number = ExactFloat(literal)
    return literal if number.is_lossy and math.isfinite(number) else float(number)


def _account_names(keys: int) -> Sequence[str]:
    return [f"account-{number}" for number in range(keys)]


def account_of(order: int, body: dict[str, Any], keys: int) -> str:
    """Return an order's account: the field `key` or `account` of `body`, or else one of `keys` accounts round-robin."""
    return str(body.get("key", body.get("account", order % keys)))


def place(session: Session, message_id: str, planned: PlannedOrder) -> Order:
    """Store an order with its account's next sequence number, and return the message to publish as `message_id`."""
    connection = session.connection()
    account = planned.account

    # This locks the account, so that its sequence numbers are in commit order
    connection.execute(INCREMENT_NUMBER, {"account": account})
    number = connection.scalars(READ_NUMBER, {"account": account}).one()

    row = {"order": planned.order, "account": account, "number": number, "amount": planned.amount}
    connection.execute(INSERT_ORDER, {**row, "message_id": message_id})
    return planned.numbered(number)


def record_effect(session: Session, order: Order, delivery: Delivery) -> None:
    """Store an order's effect and the new balance of its account."""
    connection = session.connection()
    effect = {"account": order.account, "number": order.number, "amount": order.amount}
    connection.execute(CHANGE_BALANCE, effect)  # locks the account, so that its effects are in commit order
    connection.execute(INSERT_EFFECT, {"message_id": delivery.message.id, **effect})


def make_app(
    plan: Plan, open_broker: Callable[[str], Backend] | None = None, release: Release = Release.FIRST
) -> tuple[Reliamq, Topic[Order]]:
    """Return the application and the topic of a run. `open_broker` replaces how it gets the backend for a URL."""
    broker, previous_broker = plan.brokers_of(release)
    settings = load_command_settings(
        profile="default",
        broker=broker,
        previous_broker=previous_broker,
        database=plan.database,
        worker=WorkerSettings(lease=LEASE, prefetch=50, stop_deadline=timedelta(seconds=10)),
        outbox=OutboxSettings(keep=timedelta(0)),
        reconcile=ReconcileSettings(),
        relay=RelaySettings(lease=LEASE, poll=timedelta(milliseconds=20), batch=200),
    )

    topic = order_topic(plan.topic)
    backend = None if open_broker is None else open_broker(broker)
    if backend is not None and open_broker is not None and previous_broker is not None:
        specs = [TopicSpec(topic.name, (GroupSpec(GROUP),))]
        backend = MigratingBackend(backend, open_broker(previous_broker), settings, {topic.name: topic}, lambda: specs)

    app = Reliamq(settings, backend=backend)
    app.include(topic)
    return app, topic


def order_topic(name: str) -> Topic[Order]:
    """Return a topic for orders that is not bound to an application yet."""
    return Topic(name, Order, key=lambda order: order.account, groups=[GROUP])


def require_shared(backend: Backend, subject: str) -> None:
    """Raise ConfigurationError, which begins with `subject`, unless the processes of a run can share the broker."""
    if not backend.capabilities.shared_between_processes:
        raise ConfigurationError(
            f"{subject} is in the memory of one process, but the prover runs several; "
            "use embedded:///file.db or a networked broker"
        )
