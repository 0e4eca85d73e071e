"""Decides whether a running relay may claim and expire rows, and renews its record."""

from __future__ import annotations

import asyncio
import logging
import time
import uuid
from collections.abc import Sequence
from dataclasses import replace
from datetime import timedelta
from math import inf

from sqlalchemy.exc import SQLAlchemyError

from reliamq.deployment.relays.comparison import BROKER_TIMEOUT_SECONDS, Comparison
from reliamq.deployment.relays.rules import LIVE_SECONDS, Conflict, is_live, is_valid, must_wait, overriding_keep
from reliamq.deployment.relays.storage import change_relays, read_relays
from reliamq.extensions import AppContext
from reliamq.maintenance import Job, JobRun
from reliamq.outbox.admission import NotAdmitted
from reliamq.runtime.errors import summarize_error
from reliamq.runtime.log_throttle import LogThrottle
from reliamq.runtime.waits import Reason
from reliamq.spi import ReliamqError
from reliamq.stores import Databases

__all__ = ["RelayAdmission"]

logger = logging.getLogger("reliamq.deployment")

RENEWAL_SECONDS = LIVE_SECONDS / 3
WAITING_SECONDS = 2.0
MIN_PAUSE_SECONDS = 5.0
TIMEOUT_SECONDS = 20.0
SLOW_BROKER_SECONDS = 30.0
"""The job waits this long for a broker's identity, because no message waits for the job."""
LAST_IDENTITY_SECONDS = 1.0
"""A stopping relay waits only this long for its brokers, which leaves time to write its record."""
REMINDER_SECONDS = 600.0


class RelayAdmission:
    """The admission of one relay, or of the relays of all tenants. With `is_recorded` false, it writes nothing."""

    def __init__(self, app: AppContext, *, is_recorded: bool) -> None:
        self._maintenance = app.maintenance
        self._comparison = Comparison(app)
        self._is_production = self._comparison.is_production and is_recorded
        self._name = uuid.uuid4().hex
        self._lock = asyncio.Lock()
        self._throttle = LogThrottle(REMINDER_SECONDS)

        self._started_at = inf
        self._expires_at = -inf  # on the wall clock, because the monotonic one stops while a laptop sleeps
        self._is_waiting = False
        self._keep = timedelta(0)
        self._first_seen: dict[str, float] = {}  # by the identity of an unrelated broker, the time of a record
        self._renewed: set[str] = set()  # those of the identities whose record was written again since

    async def admit(self) -> timedelta:
        """See `reliamq.outbox.admission.require_admission`. While the job runs, an admitted relay does not wait."""
        if time.time() >= self._expires_at:
            async with self._lock:
                if time.time() >= self._expires_at:
                    await self._check_now()

        if self._is_waiting:
            raise NotAdmitted(Reason.UNRELATED_BROKER)
        return self._keep

    def job(self) -> Job:
        return Job(
            "relay-record", self._run, every=RENEWAL_SECONDS, initial_delay=RENEWAL_SECONDS, at_shutdown=self._stop
        )

    async def _check_now(self) -> None:
        try:
            async with self._maintenance.sharing_connections(), self._maintenance.databases() as databases:
                await self._check(databases, BROKER_TIMEOUT_SECONDS)
        except (SQLAlchemyError, OSError, ReliamqError) as error:
            if self._expires_at == -inf:
                raise OSError(f"cannot read the records of the other relays: {summarize_error(error)}") from error
            logger.debug("the job will check the other relays again: %s", summarize_error(error))

    async def _run(self, run: JobRun) -> float:
        started_at = time.monotonic()
        async with self._lock:
            if self._expires_at > -inf:  # otherwise the relay has no broker or no outbox yet
                await self._check(run.databases, SLOW_BROKER_SECONDS)

        return max(MIN_PAUSE_SECONDS, started_at + RENEWAL_SECONDS - time.monotonic())  # the record must not expire

    async def _stop(self, run: JobRun) -> None:
        if self._is_production and self._started_at < inf:
            # A successor does not keep waiting for a broker that is gone
            await self._comparison.identify_brokers(LAST_IDENTITY_SECONDS)
            record = replace(self._comparison.record(self._started_at), has_stopped=True)
            await change_relays(run.databases, {self._name: record}, ())

        self._started_at = inf  # a relay that returns from standby is admitted anew
        self._expires_at = -inf

    async def _check(self, databases: Databases, broker_seconds: float) -> None:
        if time.time() < self._expires_at and not self._is_waiting:  # a failing job must not hold up messages
            self._expires_at = time.time() + LIVE_SECONDS

        async with asyncio.timeout(TIMEOUT_SECONDS + broker_seconds):
            stored = [relay for relay in await read_relays(databases) if relay.name != self._name]
            others = [relay for relay in stored if is_valid(relay)]
            if others or self._is_production:
                await self._comparison.identify_brokers(broker_seconds)

            was_admitted = self._started_at < inf
            self._decide(await self._comparison.conflicts_with(others))
            record = self._comparison.record(self._started_at)
            self._keep = timedelta(seconds=overriding_keep(record.keep, others, is_production=self._is_production))

            if self._is_production and not self._is_waiting:
                await change_relays(databases, {self._name: record}, [old.name for old in stored if not is_live(old)])
            elif self._is_production and was_admitted:
                await change_relays(databases, {}, [self._name])

    def _decide(self, conflicts: Sequence[Conflict]) -> None:
        oldest_first = sorted(conflicts, key=lambda conflict: conflict.relay.written_at)
        newest = {conflict.identity: conflict.relay.written_at for conflict in oldest_first}
        self._first_seen = {identity: self._first_seen.get(identity, at) for identity, at in newest.items()}
        self._renewed &= newest.keys()

        blocking = next(filter(self._is_blocking, conflicts), None)
        if blocking is not None and self._throttle.admit(blocking.url):
            logger.error("%s", self._comparison.describe(blocking))
        elif blocking is None and self._is_waiting:
            logger.info("the relay no longer waits for relays with another broker")

        self._is_waiting = blocking is not None
        self._started_at = inf if self._is_waiting else min(self._started_at, time.time())
        self._expires_at = time.time() + (WAITING_SECONDS if self._is_waiting else LIVE_SECONDS)

    def _is_blocking(self, conflict: Conflict) -> bool:
        is_newer = conflict.relay.written_at > self._first_seen[conflict.identity]
        # Version 0.4 does not read the identity again when it stops, so its last record may be from before a wipe
        may_be_outdated = not conflict.identity or (conflict.has_same_url and conflict.relay.record.has_stopped)
        if is_newer and not may_be_outdated and not conflict.is_unreachable:
            self._renewed.add(conflict.identity)

        own = self._comparison.record(self._started_at)
        was_renewed = conflict.identity in self._renewed
        return must_wait(own, conflict, is_production=self._is_production, was_renewed=was_renewed)
