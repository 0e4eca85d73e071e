"""The business that a proof plays: orders that change the balances of accounts.

An application stores an order and an outbox row in one transaction.  A worker stores the effect of the order and the
new balance in one transaction.  Nothing makes the effects unique in the database, so a doubled effect is visible.
"""

from __future__ import annotations

import json
import math
import random
from collections.abc import Iterator, Sequence
from datetime import timedelta
from itertools import count
from typing import Any, NamedTuple

import sqlalchemy as sa
from pydantic import BaseModel
from sqlalchemy.ext.asyncio import AsyncEngine
from sqlalchemy.orm import Session

from reliamq.app import Reliamq
from reliamq.database import BY_BYTES, now_seconds
from reliamq.handlers import Backoff
from reliamq.outbox import OutboxMessage
from reliamq.proving.plan import Plan
from reliamq.settings import OutboxSettings, RelaySettings, WorkerSettings, load_settings
from reliamq.spi import Backend, ConfigurationError, Delivery
from reliamq.topics import Topic
from reliamq.topics.exact_json import ExactFloat

GROUP = "accounting"
RETRY = Backoff(attempts=50, first=timedelta(milliseconds=50), ceiling=timedelta(seconds=1))
LEASE = timedelta(seconds=2)
"""Short, so that other processes soon take over the work of a killed process."""
MAX_ACCOUNT_CHARACTERS = 200
ROLLED_BACK_EVERY = 20


class Order(BaseModel):
    """An order's message.  order, number: its place in the proof, and in its account.  body: the user's, or None."""

    order: int
    account: str
    amount: int
    number: int
    body: dict[str, Any] | None = None


class Planned(NamedTuple):
    """An order that a proof is going to place.  order: its place in the proof, from 0.  body: the user's, or None."""

    order: int
    account: str
    body: dict[str, Any] | None

    @property
    def is_rolled_back(self) -> bool:
        """True if the order's transaction is rolled back on purpose."""
        return self.order % ROLLED_BACK_EVERY == ROLLED_BACK_EVERY - 1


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
DRAW_NUMBER = sa.update(accounts).where(_this_account).values(numbers=accounts.c.numbers + 1)
READ_NUMBER = sa.select(accounts.c.numbers).where(_this_account)
INSERT_ORDER = sa.insert(orders)
CHANGE_BALANCE = sa.update(accounts).where(_this_account).values(balance=accounts.c.balance + sa.bindparam("amount"))
INSERT_EFFECT = sa.insert(effects)


async def remove_unsent(engine: AsyncEngine) -> None:
    """Remove from the outbox the messages that an earlier, interrupted proof has left there.

    Raises ConfigurationError if `reset_tables` would drop a table of another program.
    """
    async with engine.begin() as connection:
        await connection.run_sync(_refuse_others)
        await connection.run_sync(tables.create_all)
        own = sa.select(orders.c.message_id)
        await connection.execute(sa.delete(OutboxMessage).where(OutboxMessage.message_id.in_(own)))


def _refuse_others(connection: sa.Connection) -> None:
    found = sa.inspect(connection)
    for name, table in tables.tables.items():
        if found.has_table(name) and {one["name"] for one in found.get_columns(name)} != set(table.c.keys()):
            raise ConfigurationError(
                f"the database has a table {name} of somebody else, which a proof would replace; "
                "prove with a database of its own"
            )


async def reset_tables(engine: AsyncEngine, plan: Plan) -> None:
    """Create the tables of the proof anew: empty, except for a row for each account."""
    names = _names(plan.keys) if plan.bodies is None else {one.account for one in orders_of(plan)}
    async with engine.begin() as connection:
        await connection.run_sync(tables.drop_all)
        await connection.run_sync(tables.create_all)
        await connection.execute(sa.insert(accounts), [{"name": name} for name in sorted(names)])


def orders_of(plan: Plan) -> Iterator[Planned]:
    """Yield the orders of a proof, the same at each call.  If `plan.messages` is None, they never end."""
    if plan.bodies is not None:
        with plan.bodies.open("rb") as lines:
            for order, line in enumerate(lines):
                body = load_body(line)
                yield Planned(order, account_of(order, body, plan.keys), body)
        return
    draw, names = random.Random(plan.seed), _names(plan.keys)  # noqa: S311  # repeatable, not secret
    for order in count() if plan.messages is None else range(plan.messages):
        yield Planned(order, draw.choice(names), None)


def load_body(line: bytes) -> Any:
    """Parse a line of `--input`. A number that a float would round is kept as a string."""
    return json.loads(line.decode(), parse_float=_float_or_literal)


def _float_or_literal(literal: str) -> float | str:
    number = ExactFloat(literal)
    return literal if number.is_lossy and math.isfinite(number) else float(number)


def _names(keys: int) -> Sequence[str]:
    return [f"account-{number}" for number in range(keys)]


def account_of(order: int, body: dict[str, Any], keys: int) -> str:
    """Return the account of an order: *key* or *account* of its `body`, or else one of `keys` accounts in turn."""
    return str(body.get("key", body.get("account", order % keys)))


def place(session: Session, message_id: str, planned: Planned) -> Order:
    """Store an order with its account's next number, and return the message to send about it under `message_id`."""
    connection, account = session.connection(), planned.account
    # This locks the account, so that its numbers are in the order of commits
    connection.execute(DRAW_NUMBER, {"account": account})
    number = connection.scalars(READ_NUMBER, {"account": account}).one()
    row = {"order": planned.order, "account": account, "number": number, "amount": planned.order % 97 + 1}
    connection.execute(INSERT_ORDER, {**row, "message_id": message_id})
    return Order(**row, body=planned.body)


def record_effect(session: Session, order: Order, delivery: Delivery) -> None:
    """Store an order's effect and the new balance of its account."""
    connection = session.connection()
    effect = {"account": order.account, "number": order.number, "amount": order.amount}
    connection.execute(CHANGE_BALANCE, effect)  # locks the account, so that its effects are in the order of commits
    connection.execute(INSERT_EFFECT, {"message_id": delivery.message.id, **effect})


def make_app(plan: Plan, backend: Backend | None = None) -> tuple[Reliamq, Topic[Order]]:
    """Return the application and the topic of a proof.  backend: None means that of `plan.broker`."""
    settings = load_settings(
        broker=plan.broker,
        database=plan.database,
        worker=WorkerSettings(lease=LEASE, prefetch=50, stop_deadline=timedelta(seconds=10)),
        outbox=OutboxSettings(),
        relay=RelaySettings(lease=LEASE, poll=timedelta(milliseconds=20), batch=200),
    )
    app, topic = Reliamq(settings, backend=backend), order_topic(plan.topic)
    app.include(topic)
    return app, topic


def order_topic(name: str) -> Topic[Order]:
    """Return a topic for orders, which belongs to no application yet."""
    return Topic(name, Order, key=lambda order: order.account, groups=[GROUP])
