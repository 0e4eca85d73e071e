"""Lets the contestants of the main job take turns. Each turn has new processes, a new database and a new topic."""

from __future__ import annotations

import asyncio
import math
import statistics
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field

import psycopg
from tests.support.servers.cluster import free_ports
from tests.support.servers.postgresql import PORTS, PostgresqlServer, run_postgresql

from benchmarks import ours
from benchmarks.broker import Broker, running
from benchmarks.figures import MIN_ROUNDS, OURS, Figures
from benchmarks.job.contestants import ON_POSTGRESQL, Contestant, on_broker
from benchmarks.job.observer import WrongEffects, observing
from benchmarks.job.process import Deployments, TurnFailed
from benchmarks.job.workload import (
    DEFECTS,
    IDLE_LATENCY,
    LATENCIES,
    MEDIAN_LATENCY,
    ORDERS,
    REPEATED_TURNS,
    TABLES,
    THROUGHPUT,
    TUNED_OPTIONS,
    Load,
    Servers,
)
from benchmarks.results import installed_versions
from benchmarks.scale.versions import released_version

BROKER_WARMUP_MESSAGES = 10_000
"""The job's load is too light to warm up a broker that has just started."""


@dataclass(frozen=True)
class Schedule:
    """The length of a comparison.

    Attributes:
        rounds: The number of turns of each contestant. A contestant with kills has only one.
        load: The size of each turn.
        turn_timeout: The seconds after which a turn has failed.
        seconds: After `MIN_ROUNDS`, a round starts only if the comparison can still end within this time.
    """

    rounds: int = MIN_ROUNDS
    load: Load = field(default_factory=Load)
    turn_timeout: float = 300.0
    seconds: float = math.inf


QUICK_LOAD = Load(
    warmup_orders=50,
    full_seconds=0.5,
    fixed_rate_seconds=0.5,
    idle_orders=3,
    one_key_seconds=0.1,
    kills=1,
    orders_per_kill=50,
)
QUICK = Schedule(rounds=1, load=QUICK_LOAD)

# A machine's speed drifts, so more rounds narrow the interval of a ratio further than longer turns would.
MAX_ROUNDS = 20
POSTGRESQL_LOAD = Load(full_seconds=4, fixed_rate_seconds=2)
POSTGRESQL_SECONDS = 750
BROKER_LOAD = Load(warmup_orders=400, full_seconds=6, fixed_rate_seconds=2)
BROKER_SECONDS = {"kafka": 600, "rabbitmq": 930, "redis": 830}


class Comparison:
    """Collects the figures of some contestants.

    A contestant may repeat one failed turn, which is recorded. After a second failure, or after wrong effects, it has
    no figures, and the others continue.

    Args:
        database: The server of the orders and the effects.
        broker: reliamq's broker, or None to use the database.
        schedule: The length of the comparison.
    """

    def __init__(self, database: PostgresqlServer, broker: Broker | None, schedule: Schedule) -> None:
        self._database = database
        self._broker = broker
        self._schedule = schedule
        self._deployments = Deployments(schedule.turn_timeout)
        self._figures = Figures()

    async def run(self, contestants: Sequence[Contestant]) -> Figures:
        if self._broker:
            self._figures.versions[self._broker.title] = await self._broker.version()
            async with self._broker.fresh_name() as topic:
                await ours.round_trip(self._broker.url, topic, BROKER_WARMUP_MESSAGES)

        deadline = time.monotonic() + self._schedule.seconds
        killed = [contestant for contestant in contestants if "kills" in contestant.phases]
        try:
            for contestant in killed:
                await self._measure(contestant, 0)
            await self._run_rounds([contestant for contestant in contestants if contestant not in killed], deadline)
        finally:
            await self._deployments.close()
        return self._figures

    async def _run_rounds(self, contestants: Sequence[Contestant], deadline: float) -> None:
        for number in range(self._schedule.rounds):
            started = time.monotonic()
            # Every other round runs backwards, so that a drift of the machine's speed favors no contestant.
            for contestant in reversed(contestants) if number % 2 else contestants:
                await self._measure(contestant, number)

            duration = time.monotonic() - started
            if number + 1 >= MIN_ROUNDS and time.monotonic() + duration > deadline:
                return

    async def _measure(self, contestant: Contestant, number: int) -> None:
        repeated = contestant.label(REPEATED_TURNS)
        while contestant.name not in self._figures.absent:
            started = time.monotonic()
            try:
                values = await self._take_turn(contestant, number)
            except (TurnFailed, WrongEffects) as error:
                print(f"  {contestant.name} FAILED: {error}", flush=True)
                if isinstance(error, WrongEffects) or repeated in self._figures:
                    self._figures.absent[contestant.name] = str(error)
                else:
                    self._figures.add(repeated, 1)
            else:
                self._record(contestant, values)
                seconds = time.monotonic() - started
                print(f"  round {number + 1}: {contestant.name:28} {_headline(values)} ({seconds:.0f} s)", flush=True)
                return

    async def _take_turn(self, contestant: Contestant, number: int) -> Mapping[str, list[float]]:
        async with self._broker.fresh_name() if self._broker else nullcontext("orders") as topic:
            with self._database.fresh_database() as database:
                with psycopg.connect(database) as connection:
                    connection.execute(TABLES)
                    self._figures.versions["PostgreSQL"] = str(connection.info.parameter_status("server_version"))

                if self._broker:
                    servers = Servers(database, self._broker.default_url, topic, self._broker.client_url)
                else:
                    servers = Servers(database, database, topic, database)

                values = await self._deployments.take_turn(contestant, servers, self._schedule.load, seed=number)
                async with observing(database, {}) as observer:
                    if "kills" in contestant.phases:
                        return {metric: [count] for metric, count in (await observer.count_defects()).items()}
                    await observer.check_effects()  # after the workers have stopped, so that late duplicates count
        return values

    def _record(self, contestant: Contestant, values: Mapping[str, list[float]]) -> None:
        for metric, measured in values.items():
            if metric == LATENCIES:
                self._figures.samples.setdefault(contestant.label(metric), []).append(measured)
            else:
                self._figures.setdefault(contestant.label(metric), []).extend(measured)

            if metric in DEFECTS and any(measured) and contestant.title.startswith(OURS):
                self._figures.violations.append(f"`{contestant.name}` {metric} {sum(measured)} of its orders")

        for option in contestant.options.keys() & TUNED_OPTIONS:
            self._figures[contestant.label(option)] = [contestant.options[option]]


def _headline(values: Mapping[str, list[float]]) -> str:
    formats = {THROUGHPUT: "{:,.0f}/s", MEDIAN_LATENCY: "p50 {:.1f} ms", IDLE_LATENCY: "idle {:.1f} ms"}
    formats |= {metric: f"{{}} {metric}" for metric in (ORDERS, *DEFECTS)}
    return ", ".join(text.format(statistics.median(values[key])) for key, text in formats.items() if key in values)


@contextmanager
def database_server() -> Iterator[PostgresqlServer]:
    """Run a PostgreSQL server that flushes every commit to disk, and records its time."""
    (port,) = free_ports(1, PORTS)
    with run_postgresql(port=port, fsync="on", track_commit_timestamp="on", max_connections="300") as server:
        yield server


def compare(contestants: Sequence[Contestant], schedule: Schedule, broker: str | None = None) -> Figures:
    """Start the servers, and run a comparison on them. Without the name of a broker, PostgreSQL is the broker."""
    with running(broker) if broker else nullcontext() as servers, database_server() as database:
        return asyncio.run(Comparison(database, servers, schedule).run(contestants))


def measure_postgresql(quick: bool) -> Figures:
    """Compare reliamq with pgqueuer and its last release, on PostgreSQL alone."""
    schedule = QUICK if quick else Schedule(MAX_ROUNDS, POSTGRESQL_LOAD, seconds=POSTGRESQL_SECONDS)
    figures = compare(ON_POSTGRESQL, schedule)
    figures.versions |= installed_versions("Django", "pgqueuer") | released_version()
    return figures


def measure_broker(name: str, quick: bool) -> Figures:
    """Compare reliamq with its peers on a broker, with and without kills."""
    contestants = on_broker(name)
    schedule = QUICK if quick else Schedule(MAX_ROUNDS, BROKER_LOAD, seconds=BROKER_SECONDS[name])
    figures = compare([*contestants, *(contestant.with_kills() for contestant in contestants)], schedule, name)
    figures.versions |= installed_versions("Celery", "Dramatiq", "FastStream", "faststream-outbox")
    return figures
