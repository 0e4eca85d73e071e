"""What all contestants share: the tables, the statements, the load and the metrics."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Mapping
from dataclasses import dataclass, field, replace
from typing import Self

from benchmarks.orders import Order

CALLERS = 16
CONCURRENCY = 16
"""The number of handlers that run at once, which is reliamq's default."""
MAX_PENDING = 256
"""Callers wait while this many orders have no effect yet, so that the rate is one that the whole path sustains."""
FIXED_RATE = 50
"""The mean number of orders per second in the phase with a fixed rate."""
KEYS_PER_CALLER = 4
"""In a turn with kills, each caller has its own keys, so that the orders of a key have a defined sequence."""
RECOVERY_SECONDS = 6
"""Every lease and redelivery timeout in a turn with kills. Kafka allows no shorter session."""

PRODUCER = "producer"
RELAY = "relay"
WORKER = "worker"
SERVER = "PostgreSQL"

THROUGHPUT = "orders per second"
ONE_KEY_THROUGHPUT = "orders per second with one key"
IDLE_LATENCY = "idle latency, ms"
LATENCIES = "latencies at a fixed rate, ms"
MEDIAN_LATENCY = "p50 at a fixed rate, ms"
CPU = {role: f"ms of CPU per order in the {role}" for role in (PRODUCER, RELAY, WORKER)}
CPU[SERVER] = "ms of CPU per order in PostgreSQL"
TOTAL_CPU = "ms of CPU per order"
CONNECTIONS = {role: f"connections of the {role}" for role in (PRODUCER, RELAY, WORKER)}
COMMITS = "commits per order"
WAL_BYTES = "bytes of WAL per order"
REPEATED_TURNS = "repeated turns"
ORDERS = "committed orders"
LOST = "lost"
DOUBLED = "doubled"
REORDERED = "reordered"
DEFECTS = (LOST, DOUBLED, REORDERED)
TUNED_OPTIONS = ("concurrency", "relay_concurrency")
WITHOUT_ROUNDS = (REPEATED_TURNS, ORDERS, *DEFECTS, *TUNED_OPTIONS)
"""The metrics that have one value in a run."""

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

PHASES = {
    "full": "full_seconds",
    "rate": "fixed_rate_seconds",
    "idle": "idle_orders",
    "key": "one_key_seconds",
    "kills": "kills",
}
"""The attribute of `Load` that has the size of each phase."""

type PlaceOrder = Callable[[Order], Awaitable[None]]
"""Commits an order together with its message."""


@dataclass(frozen=True)
class Servers:
    """Where a turn runs.

    Attributes:
        database: The URL of an empty PostgreSQL database.
        broker: reliamq's broker URL.
        topic: An unused topic name.
        client_url: The broker's URL for other libraries.
    """

    database: str
    broker: str
    topic: str
    client_url: str

    @property
    def protocol(self) -> str:
        return self.client_url.partition(":")[0]


@dataclass(frozen=True)
class Load:
    """The size of each phase of a turn. A phase of size zero is skipped.

    Attributes:
        warmup_orders: The number of orders that open connections and prepare statements. They are not measured.
        full_seconds: How long the callers place orders as fast as they can, for the throughput and the costs.
        full_intervals: How often that phase runs. Each interval has its own figures.
        fixed_rate_seconds: How long orders arrive at `FIXED_RATE`.
        idle_orders: The number of single orders for the idle latency.
        one_key_seconds: Like `full_seconds`, but all orders have the same key.
        kills: How often the processes are killed. A turn with kills has no other phase.
        orders_per_kill: The number of new orders that get their effect before each kill.
        loss_seconds: After the kills, missing orders are lost once no effect has arrived for this long.
        duplicate_seconds: How long to wait for duplicates once no order is missing.
        queries: Further metrics: a query for each, which runs after each interval of full load.
    """

    warmup_orders: int = 200
    full_seconds: float = 3.0
    full_intervals: int = 1
    fixed_rate_seconds: float = 4.0
    idle_orders: int = 15
    one_key_seconds: float = 0.5
    kills: int = 5
    orders_per_kill: int = 400
    loss_seconds: float = 3 * RECOVERY_SECONDS
    duplicate_seconds: float = RECOVERY_SECONDS + 2
    queries: Mapping[str, str] = field(default_factory=dict)

    def only(self, phases: Collection[str]) -> Self:
        """Return the load with only these of the `PHASES`."""
        return replace(self, **{size: 0 for phase, size in PHASES.items() if phase not in phases})


def row_of(order: Order) -> tuple[int, str, int]:
    return order.number, order.account, order.amount


def parameters_of(order: Order) -> dict[str, object]:
    return {"number": order.number, "account": order.account, "amount": order.amount}
