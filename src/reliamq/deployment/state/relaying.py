"""Notices that a broker was wiped while a relay runs, before the relay sends its rows again."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Hashable, Sequence
from math import inf

from reliamq.brokers.splitting import send_in_parts
from reliamq.deployment.state.layout import ConfiguredBroker
from reliamq.deployment.state.recorder import Recorder
from reliamq.group_catalog.observation import identify
from reliamq.parts.data_loss import broker_losses
from reliamq.runtime.errors import summarize_error
from reliamq.runtime.holds import HeldBack
from reliamq.runtime.outage_log import OutageLog
from reliamq.runtime.tasks import end_tasks
from reliamq.settings import masked
from reliamq.spi import (
    BrokerUnavailable,
    Confirmation,
    InDoubt,
    Message,
    Outcome,
    Publisher,
    Rejection,
    RejectionReason,
)

__all__ = ["RestoringPublisher"]

logger = logging.getLogger("reliamq.deployment")

MAX_WAIT_SECONDS = 5.0
"""A batch waits for a check at most this long, and for at most half of its own time."""
MIN_INTERVAL_SECONDS = 1.0
SLOW_SECONDS = 60.0
"""For this long after a check has passed too late, no batch waits. It would time out, and so cause the next check."""
HOLD_SECONDS = 30.0
"""After a sign of a loss, rows stay in the outbox until the check has passed, but for at most this long."""
EXPECTED_OUTCOMES = frozenset({Confirmation, HeldBack})
"""Any other outcome may mean that the broker was restarted."""
UNCHECKED = "the broker has lost data, and may lack the groups of other services"


class RestoringPublisher:
    """A `reliamq.spi.Publisher` that checks the identity of a broker after a failure or a report of data loss."""

    def __init__(self, publisher: Publisher, recorder: Recorder, brokers: Sequence[ConfiguredBroker]) -> None:
        self.gathering_rounds = publisher.gathering_rounds
        self._publisher = publisher
        self._recorder = recorder
        self._outage_log = OutageLog(logger)
        self._brokers = {spec.name: broker for broker in brokers for spec in broker.specs}
        self._in_doubt: dict[str | None, ConfiguredBroker] = {}
        self._checks: dict[str | None, asyncio.Task[None]] = {}
        self._passed_at: dict[str | None, float] = {}
        self._slow_until: dict[str | None, float] = {}
        self._reported_losses = broker_losses.count
        self._held_until = -inf

    def route(self, message: Message) -> Hashable:
        return self._publisher.route(message)

    async def send(self, batch: Sequence[Message], *, deadline: float, chained: bool = False) -> Sequence[Outcome]:
        self._note_reported_losses()
        if self._in_doubt:
            await self._start_checks(batch, deadline)

        restorations = self._recorder.restorations
        if self._is_held(batch):
            return await self._send_to_other_brokers(batch, deadline, chained)

        outcomes = await self._send(batch, deadline, chained)
        if self._note_reported_losses():  # the backend may have declared only its own groups again, and sent to those
            await self._start_checks(batch, deadline)

        if self._recorder.restorations == restorations and not self._is_held(batch):
            return outcomes
        return [InDoubt(its.message_id, UNCHECKED) if type(its) is Confirmation else its for its in outcomes]

    async def _send(self, batch: Sequence[Message], deadline: float, chained: bool) -> Sequence[Outcome]:
        try:
            outcomes = await self._publisher.send(batch, deadline=deadline, chained=chained)
        except BrokerUnavailable:
            self._in_doubt |= self._brokers_of(batch)
            raise

        if not EXPECTED_OUTCOMES.issuperset(map(type, outcomes)):
            pairs = zip(batch, outcomes, strict=True)
            failed = [message for message, outcome in pairs if type(outcome) not in EXPECTED_OUTCOMES]
            self._in_doubt |= self._brokers_of(failed)
        return outcomes

    async def _send_to_other_brokers(
        self, batch: Sequence[Message], deadline: float, chained: bool
    ) -> Sequence[Outcome]:
        async def send_part(is_held: bool, part: Sequence[Message]) -> Sequence[Outcome]:
            if is_held:
                return [Rejection(message.id, RejectionReason.UNAVAILABLE, UNCHECKED) for message in part]
            return await self._send(part, deadline, chained)

        return await send_in_parts(batch, {message.topic: self._is_held([message]) for message in batch}, send_part)

    def _is_held(self, messages: Sequence[Message]) -> bool:
        """Return whether the broker of a message may have been wiped, and may still lack groups."""
        if not self._in_doubt or time.monotonic() >= self._held_until:
            return False
        return not self._in_doubt.keys().isdisjoint(self._brokers_of(messages))

    def _note_reported_losses(self) -> bool:
        """Return whether a backend or a monitor has reported a loss since the last call."""
        if self._reported_losses == broker_losses.count:
            return False

        self._reported_losses = broker_losses.count
        self._in_doubt |= {broker.name: broker for broker in self._brokers.values()}
        self._passed_at.clear()
        self._held_until = time.monotonic() + HOLD_SECONDS
        return True

    async def aclose(self) -> None:
        await end_tasks(self._checks.values())

    def _brokers_of(self, messages: Sequence[Message]) -> dict[str | None, ConfiguredBroker]:
        return {broker.name: broker for message in messages if (broker := self._brokers.get(message.topic)) is not None}

    async def _start_checks(self, batch: Sequence[Message], deadline: float) -> None:
        """Wait only for new checks, so that an unresponsive broker does not delay every batch."""
        now = time.monotonic()
        started = []

        for name, broker in self._brokers_of(batch).items():
            is_running = name in self._checks and not self._checks[name].done()
            is_due = now >= self._passed_at.get(name, -inf) + MIN_INTERVAL_SECONDS
            if name in self._in_doubt and is_due and not is_running:
                self._checks[name] = asyncio.create_task(self._check(broker), name="reliamq broker identity")
                if now >= self._slow_until.get(name, -inf):
                    started.append(self._checks[name])

        if started:
            await asyncio.wait(started, timeout=_wait_before(deadline))

    async def _check(self, broker: ConfiguredBroker) -> None:
        recorder = self._recorder
        member = broker.members[0]
        reported_losses = broker_losses.count
        started_at = time.monotonic()

        try:
            if await identify(member) != recorder.identities.get(masked(member.url)):
                await recorder.load()
                if not await recorder.sync_broker(broker) and len(broker.members) == 1:
                    return
                await recorder.store()
        except Exception as error:  # the next batch tries again
            self._outage_log.warning("cannot check whether %s was wiped: %s", member.url, summarize_error(error))
        else:
            if time.monotonic() > started_at + MAX_WAIT_SECONDS:
                self._slow_until[broker.name] = time.monotonic() + SLOW_SECONDS
            if reported_losses == broker_losses.count:  # otherwise the identity may be older than the loss
                self._in_doubt.pop(broker.name, None)
                self._passed_at[broker.name] = time.monotonic()
            if not self._in_doubt:
                self._held_until = -inf


def _wait_before(deadline: float) -> float:
    return min(MAX_WAIT_SECONDS, (deadline - time.monotonic()) / 2)
