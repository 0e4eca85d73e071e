"""What all contestants share: the tables, the statements and the load."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import TypeAlias

from benchmarks.orders import Order

CALLERS = 16
CONCURRENCY = 16
"""The number of handlers that run at once, which is reliamq's default."""
MAX_PENDING = 256
"""Callers wait while this many orders have no effect yet, so that the rate is one that the whole path sustains."""

THROUGHPUT = "orders per second"
LATENCY = "idle latency, ms"
ROUND_TRIPS = "round trips per order"
REPEATED_TURNS = "repeated turns"

# `effects` has no unique constraint, so a duplicate is stored and the check finds it.
TABLES = """
    CREATE TABLE orders (number integer PRIMARY KEY, account text, amount integer);
    CREATE TABLE effects (number integer, account text, amount integer, position bigserial);
    CREATE TABLE processed (number integer PRIMARY KEY)
"""
INSERT_ORDER = "INSERT INTO orders VALUES ({}, {}, {})"
INSERT_EFFECT = "INSERT INTO effects VALUES ({}, {}, {})"
INSERT_PROCESSED = "INSERT INTO processed VALUES ({}) ON CONFLICT DO NOTHING RETURNING true"

ASYNCPG_ORDER = INSERT_ORDER.format("$1", "$2", "$3")
ASYNCPG_EFFECT = INSERT_EFFECT.format("$1", "$2", "$3")
PSYCOPG_ORDER = INSERT_ORDER.format("%s", "%s", "%s")
PSYCOPG_EFFECT = INSERT_EFFECT.format("%s", "%s", "%s")
SQLALCHEMY_ORDER = INSERT_ORDER.format(":number", ":account", ":amount")
SQLALCHEMY_EFFECT = INSERT_EFFECT.format(":number", ":account", ":amount")

PlaceOrder: TypeAlias = Callable[[Order], Awaitable[None]]
"""Commits an order together with its message."""


@dataclass(frozen=True)
class Servers:
    """Where a turn runs.

    Attributes:
        database: The URL of an empty PostgreSQL database.
        broker: reliamq's broker URL. The other contestants use the database as their queue.
        topic: An unused topic name.
    """

    database: str
    broker: str
    topic: str


@dataclass(frozen=True)
class Load:
    """The size of a turn.

    Attributes:
        warmup_orders: The number of orders that open connections and prepare statements. They are not measured.
        seconds: How long the callers place orders for the throughput.
        idle_orders: The number of single orders for the latency.
    """

    warmup_orders: int = 300
    seconds: float = 2.5
    idle_orders: int = 13


def row_of(order: Order) -> tuple[int, str, int]:
    return order.number, order.account, order.amount


def parameters_of(order: Order) -> dict[str, object]:
    return {"number": order.number, "account": order.account, "amount": order.amount}
