"""Lets the contestants of the main job take turns. Each turn has a new database and a new topic."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack, nullcontext
from dataclasses import dataclass

import psycopg
from tests.support.servers.cluster import free_ports
from tests.support.servers.postgresql import PORTS, PostgresqlServer, run_postgresql

from benchmarks.broker import Broker, running
from benchmarks.figures import Figures
from benchmarks.job.contestants import ON_OTHER_BROKERS, ON_POSTGRESQL, WITH_WORKERS, Contestant
from benchmarks.job.observer import WrongEffects
from benchmarks.job.process import ContestantProcess, TurnFailed
from benchmarks.job.workload import LATENCY, REPEATED_TURNS, THROUGHPUT, Load, Servers


@dataclass(frozen=True)
class Schedule:
    """The length of a comparison.

    Attributes:
        rounds: The maximum number of rounds.
        seconds: Another round starts only if it is expected to end within this time.
        load: The size of each turn.
        turn_timeout: The seconds after which a turn has failed.
    """

    rounds: int
    seconds: float
    load: Load = Load()  # noqa: RUF009  # it is immutable
    turn_timeout: float = 40.0


QUICK = Schedule(rounds=1, seconds=0, load=Load(warmup_orders=50, seconds=0.5, idle_orders=3), turn_timeout=120)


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
        self._figures = Figures()

    async def run(self, contestants: Sequence[Contestant]) -> Figures:
        processes = {
            contestant.name: ContestantProcess(contestant, self._schedule.turn_timeout) for contestant in contestants
        }
        async with AsyncExitStack() as stack:
            for process in processes.values():
                stack.push_async_callback(process.stop)

            started = time.monotonic()
            for number in range(self._schedule.rounds):
                round_started = time.monotonic()
                # Every other round runs backwards, so that a drift of the machine's speed favours no contestant.
                for name in reversed(processes) if number % 2 else processes:
                    await self._measure(name, processes[name])

                now = time.monotonic()
                if (now - started) + (now - round_started) > self._schedule.seconds:
                    break
        return self._figures

    async def _measure(self, name: str, process: ContestantProcess) -> None:
        repeated = f"{REPEATED_TURNS}: {name}"
        while name not in self._figures.absent:
            try:
                await self._take_turn(name, process)
            except (TurnFailed, WrongEffects) as error:
                print(f"  {name} FAILED: {error}", flush=True)
                if isinstance(error, WrongEffects) or repeated in self._figures:
                    self._figures.absent[name] = str(error)
                else:
                    self._figures.add(repeated, 1)
            else:
                return

    async def _take_turn(self, name: str, process: ContestantProcess) -> None:
        started = time.monotonic()
        async with self._broker.fresh_name() if self._broker else nullcontext("orders") as topic:
            with self._database.fresh_database() as database:
                servers = Servers(database, self._broker.url if self._broker else database, topic)
                try:
                    figures = await process.take_turn(servers, self._schedule.load)
                except BaseException:
                    await process.stop()  # before its database and its topic are removed
                    raise

        for metric, value in figures.items():
            self._figures.add(f"{metric}: {name}", value)
        seconds = time.monotonic() - started
        print(f"  {name:45} {figures[THROUGHPUT]:6,.0f}/s {figures[LATENCY]:6.1f} ms  ({seconds:.0f} s)", flush=True)


def compare(contestants: Sequence[Contestant], schedule: Schedule, broker: Broker | None = None) -> Figures:
    """Start a PostgreSQL server, and run a comparison on it."""
    (port,) = free_ports(1, PORTS)
    with run_postgresql(port=port, fsync="on", track_commit_timestamp="on", max_connections="300") as database:
        figures = asyncio.run(Comparison(database, broker, schedule).run(contestants))
        with psycopg.connect(database.url("postgres")) as connection:
            figures.versions["PostgreSQL"] = str(connection.info.parameter_status("server_version"))
    return figures


def measure_peers(quick: bool) -> Figures:
    """Compare reliamq with its peers, its last release and hand-written code, on PostgreSQL alone."""
    return compare(ON_POSTGRESQL, QUICK if quick else Schedule(rounds=5, seconds=360))


def measure_workers(quick: bool) -> Figures:
    """Compare different numbers of worker processes, on PostgreSQL alone."""
    return compare(WITH_WORKERS, QUICK if quick else Schedule(rounds=3, seconds=120, load=Load(idle_orders=7)))


def measure_broker(name: str, quick: bool) -> Figures:
    """Measure reliamq with another broker."""
    with running(name) as broker:
        schedule = QUICK if quick else Schedule(rounds=3, seconds=70, load=Load(seconds=2, idle_orders=9))
        return compare(ON_OTHER_BROKERS, schedule, broker)
