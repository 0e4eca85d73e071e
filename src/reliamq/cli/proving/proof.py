"""Runs the prover, from starting the processes to the verdict.

A run starts the processes and repeatedly kills them at random. It then waits until every committed order has been
applied or the deadline passes, and collects the facts for the checker.
"""

from __future__ import annotations

import random
import signal
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, field
from types import FrameType

import anyio
from sqlalchemy import Connection, Engine, Table, select

from reliamq.backends import open_backend
from reliamq.cli.proving.brokers import BrokerKiller
from reliamq.cli.proving.checker import Entry, Facts, Verdict, check
from reliamq.cli.proving.move import Move, Mover, check_move
from reliamq.cli.proving.plan import ConnectionClass, Plan, Release
from reliamq.cli.proving.processes import Child, ProcessPool
from reliamq.cli.proving.scenario import (
    GROUP,
    accounts,
    effects,
    make_app,
    orders,
    remove_unsent,
    require_shared,
    reset_tables,
)
from reliamq.cli.proving.traffic import Traffic
from reliamq.database import READING, open_engine, open_sync_engine
from reliamq.database.native import NativePool
from reliamq.settings import masked
from reliamq.spi import ConfigurationError

__all__ = ["ProofProgress", "Result", "prepare", "run"]

POLL_SECONDS = 0.05
MIN_KILLS = 5
PROGRESS_EVENTS = {"application": "committed", "relay": "confirmed", "worker": "settled"}
"""For each role, the ledger event that shows that a process has done some work."""
STOP_TIMEOUT = 15.0
MAX_PENDING = 150
"""In a timed run, applications pause while more orders than this are pending, so that the backlog drains quickly."""
MAX_PENDING_WHILE_MOVING = 30
"""A cutover waits until the workers keep up, which they never would at full load on a slow machine."""


@dataclass(frozen=True, slots=True)
class ProofProgress:
    """The counters of a run in progress.

    Attributes:
        seconds_left: The remaining time for placing orders, or None if the run has a fixed number of orders.
        seconds: The elapsed time.
    """

    phase: str
    seconds_left: float | None
    committed: int
    confirmed: int
    delivered: int
    effects: int
    kills: int
    broker_kills: int
    seconds: float


@dataclass(frozen=True, slots=True)
class Result:
    """The result of a run.

    Attributes:
        messages: The number of planned orders.
        rolled_back: The number of orders that were rolled back on purpose.
        kills: The Unix time and name of each killed process.
        crashes: A description of each process that exited with an error.
        finished: True if every order was applied before the deadline.
        interrupted: True if Ctrl-C or SIGTERM ended the run. The verdict then covers the run up to that point.
        latencies: The seconds from each commit to its effect.
        broker_kills: The Unix time and name of each killed broker.
        timeline: The sorted Unix times of each kind of event.
        move: The result of `--migrate-to`, or None without that option.
    """

    verdict: Verdict
    messages: int
    rolled_back: int
    kills: Sequence[tuple[float, str]]
    crashes: Sequence[str]
    seconds: float
    finished: bool
    interrupted: bool
    latencies: Sequence[float]
    broker_kills: Sequence[tuple[float, str]] = ()
    timeline: Mapping[str, Sequence[float]] = field(default_factory=dict)
    move: Move | None = None

    @property
    def unplaced(self) -> int:
        """The number of planned orders that were neither committed nor rolled back; 0 if the run was interrupted."""
        return 0 if self.interrupted else self.messages - self.verdict.committed - self.rolled_back

    @property
    def holds(self) -> bool:
        """True if all planned orders were placed, any move completed, and there was no crash and no violation."""
        is_stuck = self.move is not None and not self.move.is_complete and not self.interrupted
        return self.verdict.holds and not self.crashes and not self.unplaced and not is_stuck


async def prepare(plan: Plan, brokers: BrokerKiller) -> None:
    """Check that the broker and the database are usable, and reset the prover's tables.

    Raises:
        ReliamqError: The broker or the database is unsuitable or unavailable.
        SQLAlchemyError: A database operation failed.
        OSError: A file or a server cannot be accessed.
    """
    app, _ = make_app(plan)
    require_shared(app.backend, masked(plan.broker))
    backends = [app.backend] if plan.migrate_to is None else [app.backend, open_backend(plan.migrate_to)]
    if brokers.kills_brokers and not any(backend.capabilities.networked for backend in backends):
        raise ConfigurationError(f"--kill-broker: {masked(plan.broker)} is a file, not a server; pass --broker")

    async with open_engine(plan.database) as engine:
        if plan.connection is not None:
            await _check_driver(plan.connection, plan.database, engine.dialect.name)

        await app.create_tables()
        await remove_unsent(engine)

        async with app.outbox_store() as store:
            status = await store.status()
        if status.waiting or status.parked:
            raise ConfigurationError(
                f"the database's outbox has {status.waiting + status.parked} rows of another application; "
                "give the prover a dedicated database"
            )

        await reset_tables(engine, plan)

    async with app:  # opening the application checks the broker
        pass
    if plan.migrate_to is not None:
        await check_move(plan)


async def _check_driver(connection: ConnectionClass, database: str, dialect: str) -> None:
    if dialect != "postgresql":
        raise ConfigurationError(
            f"--connection: {connection} needs PostgreSQL, but the database is {dialect}; "
            "pass --database postgresql://…"
        )

    async with NativePool.open(database, connection.value, 1) as pool:  # reports a driver that is not installed
        await pool.check_options()


def run(plan: Plan, pool: ProcessPool, brokers: BrokerKiller, show: Callable[[ProofProgress], None]) -> Result:
    """Execute a run, after `prepare`. On Ctrl-C or SIGTERM, the result covers the run so far.

    Args:
        plan: The options of the run.
        pool: The processes, which this function starts and stops.
        brokers: Kills brokers during the run, if configured to.
        show: Called with the progress many times per second.

    Raises:
        ConfigurationError: The command that kills and restarts brokers failed.
    """
    with ExitStack() as stack:
        engine = stack.enter_context(open_sync_engine(plan.database))
        stack.callback(brokers.wait)  # never leave a broker down
        stack.callback(pool.close)  # never leave a process running

        mover = stack.enter_context(closing(Mover(plan, pool)))
        proof = _Proof(plan, pool, brokers, mover, Traffic(plan, engine), show)
        for number in (signal.SIGINT, signal.SIGTERM):
            previous_handler = signal.signal(number, proof.interrupt)
            stack.callback(signal.signal, number, previous_handler)

        finished = False
        try:
            pool.start()
            brokers.start()
            proof.inject_faults()
            proof.await_brokers()
            finished = proof.drain()
            pool.stop(STOP_TIMEOUT)
        except KeyboardInterrupt:
            pool.close()
            brokers.wait()
            brokers.check()

        return proof.result(engine, finished)


class _Proof:
    """Implements the phases of a run, and chooses the processes to kill."""

    def __init__(
        self,
        plan: Plan,
        pool: ProcessPool,
        brokers: BrokerKiller,
        mover: Mover,
        traffic: Traffic,
        show: Callable[[ProofProgress], None],
    ) -> None:
        self._plan = plan
        self._pool = pool
        self._brokers = brokers
        self._mover = mover
        self._traffic = traffic
        self._show = show
        self._random = random.Random(plan.seed)  # noqa: S311  # repeatable, not secret
        self._started_at = time.monotonic()
        self._killed_at = 0.0
        self._interrupted = False

    def interrupt(self, _number: int, _frame: FrameType | None) -> None:
        """Handle Ctrl-C or SIGTERM by ending the run early."""
        self._interrupted = True  # Python ignores exceptions raised in a finalizer, so `_poll` checks this flag too
        raise KeyboardInterrupt

    # --- phases ----------------------------------------------------------------------------------------------------

    def inject_faults(self) -> None:
        """Kill processes until all orders are placed and the minimum number of kills is reached."""
        while not (self._pool.has_placed_all() or self._pool.cannot_place()) or self._needs_kills():
            self._poll("moving to the new broker" if self._mover.is_active else "placing orders")
            if self._mover.is_active or (self._mover.is_pending and self._is_halfway()):
                self._mover.advance()

            # Keep placing orders past the time limit until there were enough kills, so that processes are killed
            # under load on a slow machine too
            if self._seconds_left() == 0 and not self._needs_kills() and not self._mover.is_pending:
                self._plan.stop_file.touch()
            if self._plan.kill_every and self._is_time_to_kill():
                self._kill_random_process()
            self._apply_backpressure()

    def await_brokers(self) -> None:
        """Stop killing brokers, and wait until the last killed broker has restarted."""
        self._brokers.end()
        while self._brokers.is_active:
            self._poll("waiting for a broker")
        self._brokers.check()

    def drain(self) -> bool:
        """Wait until all committed orders are applied and the outbox is empty, or until progress stalls.

        Returns:
            Whether all committed orders were applied.
        """
        traffic = self._traffic
        traffic.count()
        traffic.last_effect_at = time.monotonic()  # the deadline starts when all brokers are up

        # An applied message can still be in the outbox if its relay is in doubt and will resend it
        while traffic.pending or traffic.has_unsent:
            if time.monotonic() >= traffic.last_effect_at + self._plan.deadline:
                break
            self._poll(f"{traffic.pending} orders pending" if traffic.pending else "waiting for the last confirmations")

        return not traffic.pending

    def _poll(self, phase: str) -> None:
        """Sleep briefly, restart crashed processes, and report the progress."""
        if self._interrupted:
            raise KeyboardInterrupt

        time.sleep(POLL_SECONDS)
        self._pool.restart_crashed()
        self._brokers.check()
        self._traffic.poll()

        events = self._traffic.ledger.events
        progress = ProofProgress(
            phase=phase,
            seconds_left=None if self._mover.is_active else self._seconds_left(),
            committed=len(events["committed"]),
            confirmed=len(events["confirmed"]),
            delivered=len(events["delivered"]),
            effects=self._traffic.effects,
            kills=len(self._pool.kills),
            broker_kills=len(self._brokers.kills),
            seconds=time.monotonic() - self._started_at,
        )
        self._show(progress)

    def _seconds_left(self) -> float | None:
        if self._plan.messages is not None:
            return None

        # The time stands still during a move, so that the second half of the orders follows it
        elapsed = max(0.0, time.monotonic() - self._traffic.flowing_since - self._mover.seconds)
        return max(0.0, self._plan.seconds - elapsed)

    def _is_halfway(self) -> bool:
        return (self._seconds_left() or 0.0) <= self._plan.seconds / 2

    def _apply_backpressure(self) -> None:
        """Pause the applications while too many orders are pending."""
        # Not with a broken rule: lost orders stay pending, and would pause the applications forever
        limited = self._plan.messages is None and self._plan.broken is None
        limit = MAX_PENDING_WHILE_MOVING if self._mover.is_active else MAX_PENDING
        if limited and self._traffic.pending > limit:
            self._plan.throttle_file.touch()
        else:
            self._plan.throttle_file.unlink(missing_ok=True)

    # --- kills -----------------------------------------------------------------------------------------------------

    def _needs_kills(self) -> bool:
        """Return whether the minimum number of kills is not reached yet, and can still be reached."""
        if self._pool.cannot_place():
            return False
        if self._brokers.kills_brokers and not self._brokers.kills:
            return True
        if not self._plan.kill_every:
            return False
        return len(self._pool.kills) < MIN_KILLS and any(map(self._is_victim, self._pool.running()))

    def _is_time_to_kill(self) -> bool:
        # The first kill waits until a message was handled
        due = max(self._traffic.flowing_since, self._killed_at + self._plan.kill_every)
        return self._kills_eagerly() or time.monotonic() >= due

    def _kills_eagerly(self) -> bool:
        """Return whether to kill each process as soon as that could lose or duplicate a message.

        This applies to the first kills with a broken rule. A fast machine could otherwise finish without a violation.
        """
        return self._plan.broken is not None and len(self._pool.kills) < MIN_KILLS

    def _kill_random_process(self) -> None:
        victims = [child for child in self._pool.running() if self._is_victim(child)]
        if self._kills_eagerly():
            candidates = self._eager_candidates(victims)
        else:
            candidates = [child for child in victims if self._has_worked(child)]

        if candidates:
            self._pool.kill(self._random.choice(candidates))
            self._killed_at = time.monotonic()

    def _eager_candidates(self, victims: Sequence[Child]) -> list[Child]:
        """Return the processes whose crash would reveal the broken rule, or the idle ones once no work is left.

        Killing an idle process reveals nothing, so it must not use up the eager kills while orders are still to come.
        """
        exposed = [child for child in victims if self._is_exposed(child)]
        if exposed or not self._pool.has_placed_all():
            return exposed
        if any(self._has_work(child.role) for child in victims):
            return []

        self._traffic.count()  # the previous count may predate the last orders
        started = [child for child in victims if self._traffic.ledger.has_begun(child.ledger)]
        return [child for child in started if not self._has_work(child.role)]

    def _is_exposed(self, child: Child) -> bool:
        event = "committed" if child.role == "application" else "exposed"
        return self._traffic.ledger.first_read(child.ledger, event) is not None

    def _is_victim(self, child: Child) -> bool:
        if self._mover.spares(child):
            return False
        return self._plan.broken is None or child.role == self._plan.broken.victim

    def _has_worked(self, child: Child) -> bool:
        """Return whether a process has worked for long enough to be killed.

        Normally it must have worked for as long as it took to start. Otherwise a slow machine would do nothing but
        restart processes.
        """
        ledger = self._traffic.ledger
        if not self._has_work(child.role):  # an idle process only needs to have started
            return ledger.has_begun(child.ledger)

        working_since = ledger.first_read(child.ledger, PROGRESS_EVENTS[child.role])
        if working_since is None:
            return False

        startup_seconds = working_since - child.started_at
        return time.monotonic() - working_since > startup_seconds

    def _has_work(self, role: str) -> bool:
        has_backlog = {"application": True, "relay": self._traffic.has_unsent, "worker": self._traffic.pending > 0}
        # Orders that a broken rule has lost stay pending, but no process will ever receive them
        is_stuck = time.monotonic() - self._traffic.last_event_at > self._plan.deadline
        return has_backlog[role] and (role == "application" or not is_stuck)

    # --- result ----------------------------------------------------------------------------------------------------

    def result(self, engine: Engine, finished: bool) -> Result:
        """Check the contents of the database and the ledger. `finished` is the result of `drain`."""
        self._traffic.ledger.read()
        events = self._traffic.ledger.events

        with engine.connect().execution_options(**{READING: True}) as connection:
            # Read the effects first. The server may still complete the commit of a killed process, and reading in
            # this order never finds an effect without its order.
            applied = _read_entries(connection, effects, "applied_at", "place")
            committed = _read_entries(connection, orders, "committed_at", "committed_at")
            balances = dict(connection.execute(select(accounts.c.name, accounts.c.balance)).tuples().all())

        facts = Facts(
            committed=committed,
            effects=applied,
            confirmed=[id_ for id_, _ in events["confirmed"]],
            delivered=[id_ for id_, _ in events["delivered"]],
            dead_letters=anyio.run(_dead_letters, self._plan, self._pool.release),
            balances=balances,
            interrupted=self._interrupted,
        )

        rolled_back = len({order for order, _ in events["rolled_back"]})
        committed_at = {order.message_id: order.at for order in committed}
        times = {"committed": committed_at.values(), "effects": [effect.at for effect in applied]}
        times |= {kind: [at for _, at in events[kind]] for kind in ("confirmed", "delivered")}

        return Result(
            verdict=check(facts),
            messages=len(committed) + rolled_back if self._plan.messages is None else self._plan.messages,
            rolled_back=rolled_back,
            kills=self._pool.kills,
            broker_kills=self._brokers.kills,
            crashes=self._pool.crashes,
            seconds=time.monotonic() - self._started_at,
            finished=finished,
            interrupted=self._interrupted,
            latencies=[max(0.0, effect.at - committed_at.get(effect.message_id, effect.at)) for effect in applied],
            timeline={kind: sorted(moments) for kind, moments in times.items()},
            move=self._mover.result(len({id_ for id_, _ in events["confirmed_by_new"]})),
        )


def _read_entries(connection: Connection, table: Table, time_column: str, order_by: str) -> list[Entry]:
    columns = [table.c[name] for name in ("message_id", "account", "number", "amount", time_column)]
    return [Entry(*row) for row in connection.execute(select(*columns).order_by(table.c[order_by]))]


async def _dead_letters(plan: Plan, release: Release) -> list[str]:
    app, topic = make_app(plan, release=release)
    async with app.dead_letters() as queue:
        letters = await queue.list(topic=topic.name, group=GROUP, limit=1_000_000)
        return [letter.message.id for letter in letters]
