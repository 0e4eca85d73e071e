"""One run of the prover, from the first process to the verdict.

It starts the processes and kills some of them again and again.  It waits until every committed purchase order has taken
effect, or until the deadline, and then gathers the facts for the verdict.
"""

from __future__ import annotations

import random
import signal
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from types import FrameType

import anyio
from sqlalchemy import Connection, Engine, Table, select

from reliamq.database import READING, open_engine, open_sync_engine
from reliamq.proving.brokers import BrokerKiller
from reliamq.proving.checker import Entry, Facts, Verdict, check
from reliamq.proving.plan import Plan
from reliamq.proving.processes import Fleet, Member
from reliamq.proving.scenario import GROUP, accounts, effects, make_app, orders, remove_unsent, reset_tables
from reliamq.proving.traffic import Traffic
from reliamq.settings import masked
from reliamq.spi import ConfigurationError

__all__ = ["Progress", "Result", "prepare", "run"]

LOOK_EVERY = 0.05
LEAST_KILLS = 5
WORK = {"application": "committed", "relay": "confirmed", "worker": "settled"}
"""What a process notes in the ledger when it has done some of its work."""
STOP_PATIENCE = 15.0
MOST_ON_THEIR_WAY = 150
"""If time is the limit, applications wait while more orders than this have no effect, so that the end comes soon."""


@dataclass(frozen=True, slots=True)
class Progress:
    """How far a proof is after `seconds`.  seconds_left: for placing orders; None if their number is the limit."""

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
    """The result of a proof.

    messages: how many orders were to be placed.  rolled_back: how many of them were rolled back on purpose.
    kills, broker_kills: the Unix time and the name of each process, or broker, that was killed.
    crashes: a line about each process that ended with an error.
    finished: True if every order took effect before the deadline.
    interrupted: True if Ctrl-C or SIGTERM ended the proof; then the verdict is about what happened until then.
    latencies: seconds from each commit to its effect.
    timeline: for each kind of event its Unix times, in order.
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

    @property
    def unplaced(self) -> int:
        """How many planned orders were neither committed nor rolled back; 0 if the proof was interrupted."""
        return 0 if self.interrupted else self.messages - self.verdict.committed - self.rolled_back

    @property
    def holds(self) -> bool:
        """True if all planned orders were placed, no process crashed, and no message went wrong."""
        return self.verdict.holds and not self.crashes and not self.unplaced


async def prepare(plan: Plan, brokers: BrokerKiller) -> None:
    """Check that the proof can use its broker and database, and empty its tables.

    brokers: if it is to kill brokers, `plan.broker` must not be a file.
    Raises ReliamqError, SQLAlchemyError or OSError if something is wrong.
    """
    app, _ = make_app(plan)
    if not app.backend.capabilities.shared_between_processes:
        raise ConfigurationError(
            f"{masked(plan.broker)} is in the memory of one process, and the prover has several; "
            "use embedded:///file.db or a networked broker"
        )
    if brokers.kills_brokers and not app.backend.capabilities.networked:
        raise ConfigurationError(f"--kill-broker: {masked(plan.broker)} is a file and no broker; give --broker")
    async with open_engine(plan.database) as engine:
        await app.create_tables()
        await remove_unsent(engine)
        async with app.outbox_store() as store:
            status = await store.status()
        if status.waiting or status.parked:
            raise ConfigurationError(
                f"the database's outbox holds {status.waiting + status.parked} rows of somebody else; "
                "prove with a database of its own"
            )
        await reset_tables(engine, plan)
    async with app:
        pass


def run(plan: Plan, fleet: Fleet, brokers: BrokerKiller, show: Callable[[Progress], None]) -> Result:
    """Run a proof after `prepare`, and return its result.  show: is called with the progress many times a second.

    After Ctrl-C or SIGTERM the result covers the run so far.  Raises ConfigurationError if killing brokers fails.
    """
    with ExitStack() as stack:
        engine = stack.enter_context(open_sync_engine(plan.database))
        stack.callback(brokers.wait)  # whatever happens, no broker is left dead
        stack.callback(fleet.close)  # and no process is left behind
        proof = _Proof(plan, fleet, brokers, Traffic(plan, engine), show)
        for number in (signal.SIGINT, signal.SIGTERM):
            stack.callback(signal.signal, number, signal.signal(number, proof.interrupt))
        finished = False
        try:
            fleet.start()
            brokers.start()
            proof.work_under_fire()
            proof.await_brokers()
            finished = proof.drain()
            fleet.stop(STOP_PATIENCE)
        except KeyboardInterrupt:
            fleet.close()
            brokers.wait()
            brokers.check()
        return proof.result(engine, finished)


class _Proof:
    """Runs a proof phase by phase, and chooses the processes to kill."""

    def __init__(
        self, plan: Plan, fleet: Fleet, brokers: BrokerKiller, traffic: Traffic, show: Callable[[Progress], None]
    ) -> None:
        self._plan, self._fleet, self._brokers, self._traffic, self._show = plan, fleet, brokers, traffic, show
        self._random = random.Random(plan.seed)  # noqa: S311  # repeatable, not secret
        self._began = time.monotonic()
        self._killed_at = 0.0
        self._interrupted = False

    def interrupt(self, _number: int, _frame: FrameType | None) -> None:
        """End the proof early, because of Ctrl-C or SIGTERM."""
        self._interrupted = True  # Python drops an exception that is raised in a finalizer, so the loops look as well
        raise KeyboardInterrupt

    # --- phases ----------------------------------------------------------------------------------------------------

    def work_under_fire(self) -> None:
        """Kill processes again and again, until all orders are placed and there were enough kills."""
        while not (self._fleet.has_placed_all() or self._fleet.cannot_place()) or self._needs_kills():
            self._look("under fire")
            # Orders are placed until there were enough kills, even if that takes longer.  So on a slow machine, too,
            # processes are killed in the midst of work
            if self._seconds_left() == 0 and not self._needs_kills():
                self._plan.closed.touch()
            if self._plan.kill_every and self._is_time_to_kill():
                self._kill_one()
            self._keep_pace()

    def await_brokers(self) -> None:
        """Kill no more brokers, and wait until the one that was killed last runs again."""
        self._brokers.end()
        while self._brokers.is_at_work:
            self._look("waiting for a broker")
        self._brokers.check()

    def drain(self) -> bool:
        """Wait until all committed orders took effect and the outbox is empty.  Return False if effects stop before."""
        traffic = self._traffic
        traffic.count()
        traffic.moved_at = time.monotonic()  # the deadline counts from when all brokers run
        # A message may have taken effect while its relay is still in doubt, and sends it again
        while (
            traffic.on_their_way or traffic.has_unsent
        ) and time.monotonic() < traffic.moved_at + self._plan.deadline:
            left = f"{traffic.on_their_way} orders on their way"
            self._look(left if traffic.on_their_way else "waiting for the last confirmations")
        return not traffic.on_their_way

    def _look(self, phase: str) -> None:
        if self._interrupted:
            raise KeyboardInterrupt
        time.sleep(LOOK_EVERY)
        self._fleet.look_after()
        self._brokers.check()
        self._traffic.look()
        said = self._traffic.ledger.said
        progress = Progress(
            phase=phase,
            seconds_left=self._seconds_left(),
            committed=len(said["committed"]),
            confirmed=len(said["confirmed"]),
            delivered=len(said["delivered"]),
            effects=self._traffic.effects,
            kills=len(self._fleet.kills),
            broker_kills=len(self._brokers.kills),
            seconds=time.monotonic() - self._began,
        )
        self._show(progress)

    def _seconds_left(self) -> float | None:
        if self._plan.messages is not None:
            return None
        return max(0.0, self._plan.seconds - max(0.0, time.monotonic() - self._traffic.flows_since))

    def _keep_pace(self) -> None:
        """Make applications wait while many orders have no effect yet."""
        # Orders that a broken rule has lost would make them wait for ever
        limited = self._plan.messages is None and self._plan.broken is None
        if limited and self._traffic.on_their_way > MOST_ON_THEIR_WAY:
            self._plan.crowded.touch()
        else:
            self._plan.crowded.unlink(missing_ok=True)

    # --- kills -----------------------------------------------------------------------------------------------------

    def _needs_kills(self) -> bool:
        """Return whether there were too few kills, and there is a process or a broker to kill."""
        if self._fleet.cannot_place():
            return False
        if self._brokers.kills_brokers and not self._brokers.kills:
            return True
        if not self._plan.kill_every:
            return False
        return len(self._fleet.kills) < LEAST_KILLS and any(map(self._is_victim, self._fleet.running()))

    def _is_time_to_kill(self) -> bool:
        # The first kill waits until a message was handled
        due = max(self._traffic.flows_since, self._killed_at + self._plan.kill_every)
        return self._is_in_haste() or time.monotonic() >= due

    def _is_in_haste(self) -> bool:
        """Return whether a rule is broken on purpose, and too few processes were killed so far to show the fault."""
        # Then each is killed as soon as that could lose or double a message, because a fast machine would soon be done
        return self._plan.broken is not None and len(self._fleet.kills) < LEAST_KILLS

    def _kill_one(self) -> None:
        ready = [one for one in self._fleet.running() if self._is_victim(one) and self._is_worth_killing(one)]
        if ready:
            self._fleet.kill(self._random.choice(ready))
            self._killed_at = time.monotonic()

    def _is_victim(self, member: Member) -> bool:
        return self._plan.broken is None or member.role == self._plan.broken.victim

    def _is_worth_killing(self, member: Member) -> bool:
        """Return whether a process has worked for long enough to be killed."""
        # Usually that is as long as it took to start.  Otherwise a slow machine would do nothing but start processes
        ledger = self._traffic.ledger
        if not self._has_work(member.role):  # then it is enough that it has started
            return ledger.has_begun(member.ledger)
        sign = "exposed" if self._is_in_haste() and member.role != "application" else WORK[member.role]
        since = ledger.first_read(member.ledger, sign)
        if since is None:
            return False
        return self._is_in_haste() or time.monotonic() - since > since - member.started_at

    def _has_work(self, role: str) -> bool:
        waiting = {"application": True, "relay": self._traffic.has_unsent, "worker": self._traffic.on_their_way > 0}
        # Orders that a broken rule has lost are no work for anybody
        is_stuck = time.monotonic() - self._traffic.heard_at > self._plan.deadline
        return waiting[role] and (role == "application" or not is_stuck)

    # --- the end ---------------------------------------------------------------------------------------------------

    def result(self, engine: Engine, finished: bool) -> Result:
        """Judge the proof by the database and the processes' notes.  finished: True if every order took effect."""
        self._traffic.ledger.read()
        said = self._traffic.ledger.said
        with engine.connect().execution_options(**{READING: True}) as connection:
            # Effects first: a server may still finish a killed process's commit, and no effect is before its order.
            applied = _entries(connection, effects, "applied_at", "place")
            committed = _entries(connection, orders, "committed_at", "committed_at")
            balances = dict(connection.execute(select(accounts.c.name, accounts.c.balance)).tuples().all())
        facts = Facts(
            committed=committed,
            effects=applied,
            confirmed=[id_ for id_, _ in said["confirmed"]],
            delivered=[id_ for id_, _ in said["delivered"]],
            dead_letters=anyio.run(_dead_letters, self._plan),
            balances=balances,
            interrupted=self._interrupted,
        )
        rolled_back = len({order for order, _ in said["rolled_back"]})
        committed_at = {one.message_id: one.at for one in committed}
        times = {"committed": committed_at.values(), "effects": [one.at for one in applied]}
        times |= {kind: [at for _, at in said[kind]] for kind in ("confirmed", "delivered")}
        return Result(
            verdict=check(facts),
            messages=len(committed) + rolled_back if self._plan.messages is None else self._plan.messages,
            rolled_back=rolled_back,
            kills=self._fleet.kills,
            broker_kills=self._brokers.kills,
            crashes=self._fleet.crashes,
            seconds=time.monotonic() - self._began,
            finished=finished,
            interrupted=self._interrupted,
            latencies=[max(0.0, one.at - committed_at.get(one.message_id, one.at)) for one in applied],
            timeline={kind: sorted(moments) for kind, moments in times.items()},
        )


def _entries(connection: Connection, table: Table, at: str, order: str) -> list[Entry]:
    columns = [table.c[name] for name in ("message_id", "account", "number", "amount", at)]
    return [Entry(*row) for row in connection.execute(select(*columns).order_by(table.c[order]))]


async def _dead_letters(plan: Plan) -> list[str]:
    app, topic = make_app(plan)
    async with app.dead_letters() as desk:
        return [one.message.id for one in await desk.list(topic=topic.name, group=GROUP, limit=1_000_000)]
