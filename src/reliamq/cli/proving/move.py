"""Moves a run to another broker, with the two rolling deployments that an operator would make."""

from __future__ import annotations

import time
from collections.abc import Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from typing import cast

import anyio

from reliamq.backends import open_backend
from reliamq.cli.proving.plan import Plan, Release
from reliamq.cli.proving.processes import Child, ProcessPool
from reliamq.cli.proving.scenario import make_app, require_shared
from reliamq.deployment.migration.backend import MigratingBackend
from reliamq.deployment.registry.snapshot import read_snapshot
from reliamq.runtime.errors import summarize_error
from reliamq.settings import masked
from reliamq.spi import ConfigurationError, KeepsMetadata, KnowsIdentity, ReliamqError

__all__ = ["Move", "Mover", "check_move"]

TIMEOUT_SECONDS = 600.0
STATUS_SECONDS = 1.0
COORDINATOR = "relay-0"
"""A cutover needs one process that lives for half a minute, so this one is not killed during the move."""

NO_COORDINATOR = "a relay to start with both settings"


@dataclass(frozen=True, slots=True)
class Move:
    """The result of `--migrate-to`.

    Attributes:
        broker: The URL of the new broker, without secrets.
        is_complete: True if every process uses only the new broker.
        seconds: The time from the first deployment to the end of the second one, or to the end of the attempt.
        kills: The number of processes that were killed in this time.
        confirmed: The number of messages that the new broker confirmed during the run.
        waiting_for: What an incomplete move was waiting for.
    """

    broker: str
    is_complete: bool
    seconds: float
    kills: int
    confirmed: int
    waiting_for: Sequence[str] = ()


async def check_move(plan: Plan) -> None:
    """Check that the new broker is reachable, durable enough, and not the first one.

    Raises:
        ReliamqError: It is not.
    """
    url = cast("str", plan.migrate_to)
    same_broker = ConfigurationError(f"--migrate-to: {masked(url)} is the broker on which the run starts; use another")
    if url == plan.broker:
        raise same_broker
    require_shared(open_backend(url), f"--migrate-to: {masked(url)}")

    app, _ = make_app(plan, release=Release.MOVING)
    backend = cast("MigratingBackend", app.backend)
    identities = {await cast("KnowsIdentity", member).read_identity() for member in backend.members}
    if len(identities) == 1:
        raise same_broker

    async with app:  # a migrating application starts without its new broker, so the audit is explicit
        await backend.brokers[0].durability_check.ensure()


class Mover:
    """Deploys both settings, waits until the status allows removing `previous_broker`, and deploys without it.

    Without `plan.migrate_to`, it does nothing.
    """

    def __init__(self, plan: Plan, pool: ProcessPool) -> None:
        self._plan = plan
        self._pool = pool
        self._reader = ThreadPoolExecutor(1)  # the kills continue while a broker is slow to answer
        self._reading: Future[Sequence[str]] | None = None
        self._next_read_at = 0.0
        self._waiting_for: Sequence[str] = ()
        self._started_at: float | None = None
        self._ended_at: float | None = None
        self._is_complete = False

    @property
    def is_pending(self) -> bool:
        """True until the move has completed or timed out."""
        return self._plan.migrate_to is not None and self._ended_at is None

    @property
    def is_active(self) -> bool:
        """True from the first deployment until the move has completed or timed out."""
        return self.is_pending and self._started_at is not None

    @property
    def seconds(self) -> float:
        """How long the move has taken so far."""
        return 0.0 if self._started_at is None else (self._ended_at or time.time()) - self._started_at

    def spares(self, child: Child) -> bool:
        """Return whether a process must not be killed now."""
        return self.is_active and child.name == COORDINATOR and child.release is not Release.MOVED

    def close(self) -> None:
        self._reader.shutdown()

    def advance(self) -> None:
        """Begin the move, or take its next step if that is due. This does not wait."""
        if self._started_at is None:
            self._started_at = time.time()
        if time.time() > self._started_at + TIMEOUT_SECONDS:
            self._ended_at = time.time()
            return

        pool = self._pool
        if pool.release is Release.FIRST:
            # The coordinator goes first, so that no process that will be killed becomes the leader
            if pool.redeploy(Release.MOVING, only=COORDINATOR) and self._nothing_is_missing():
                pool.release = Release.MOVING
        elif not pool.redeploy(pool.release):
            self._waiting_for = ["the processes to restart with new settings"]
        elif pool.release is Release.MOVED:
            self._is_complete = True
            self._ended_at = time.time()
        elif self._nothing_is_missing():
            pool.release = Release.MOVED

    def _nothing_is_missing(self) -> bool:
        """Return True if a read has just found that the next deployment may begin, and otherwise keep reading."""
        if self._reading is None and time.monotonic() >= self._next_read_at:
            self._reading = self._reader.submit(anyio.run, self._read_missing, self._pool.release)
        if self._reading is None or not self._reading.done():
            return False

        self._waiting_for = self._reading.result()
        self._reading = None
        self._next_read_at = time.monotonic() + STATUS_SECONDS
        return not self._waiting_for

    async def _read_missing(self, release: Release) -> Sequence[str]:
        app, _ = make_app(self._plan, release=Release.MOVING)
        try:
            if release is Release.FIRST:
                new, _ = cast("MigratingBackend", app.backend).members
                snapshot = await read_snapshot(cast("KeepsMetadata", new))
                is_led = any(snapshot.age_of(leader) < 5 * STATUS_SECONDS for leader in snapshot.leaders.values())
                return [] if is_led else [NO_COORDINATOR]

            migration = (await app.status()).migration
        except ReliamqError as error:  # --kill-broker has stopped a broker
            return [summarize_error(error)]

        if migration is None or migration.is_complete:
            return []
        reasons = [reason for topic in migration.topics.values() for reason in topic.waiting_for]
        return [*migration.errors, *reasons] or ["the cutover"]

    def result(self, confirmed: int) -> Move | None:
        """Return the result, given the number of messages that the new broker has confirmed."""
        if self._plan.migrate_to is None:
            return None

        ended_at = self._ended_at or time.time()
        started_at = self._started_at or ended_at
        return Move(
            broker=masked(self._plan.migrate_to),
            is_complete=self._is_complete,
            seconds=self.seconds,
            kills=sum(started_at <= at <= ended_at for at, _ in self._pool.kills),
            confirmed=confirmed,
            waiting_for=() if self._is_complete else self._waiting_for,
        )
