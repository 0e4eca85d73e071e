"""Notices that a broker was wiped while a relay runs, before the relay sends its rows again."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Hashable, Sequence
from math import inf

from reliamq.deployment.memory.layout import Site
from reliamq.deployment.memory.observation import identify
from reliamq.deployment.memory.recorder import Recorder
from reliamq.runtime.errors import summarize_error
from reliamq.runtime.tasks import end_tasks
from reliamq.settings import masked
from reliamq.spi import BrokerUnavailable, Confirmation, Message, Outcome, Publisher

__all__ = ["RestoringPublisher"]

logger = logging.getLogger("reliamq.deployment")

MAX_WAIT_SECONDS = 5.0
"""A batch waits for a check at most this long, and for at most half of its own time."""
MIN_INTERVAL_SECONDS = 1.0


class RestoringPublisher:
    """A `reliamq.spi.Publisher` that checks the identity of a broker after a failure, which every wipe causes."""

    def __init__(self, publisher: Publisher, recorder: Recorder, sites: Sequence[Site]) -> None:
        self.gathering_rounds = publisher.gathering_rounds
        self._publisher = publisher
        self._recorder = recorder
        self._sites = {spec.name: site for site in sites for spec in site.specs}
        self._in_doubt: dict[str | None, Site] = {}
        self._checks: dict[str | None, asyncio.Task[None]] = {}
        self._passed_at: dict[str | None, float] = {}

    def route(self, message: Message) -> Hashable:
        return self._publisher.route(message)

    async def send(self, batch: Sequence[Message], *, deadline: float, chained: bool = False) -> Sequence[Outcome]:
        if self._in_doubt:
            await self._start_checks(batch, deadline)

        try:
            outcomes = await self._publisher.send(batch, deadline=deadline, chained=chained)
        except BrokerUnavailable:
            self._in_doubt |= self._sites_of(batch)
            raise

        if not all(type(outcome) is Confirmation for outcome in outcomes):
            pairs = zip(batch, outcomes, strict=True)
            self._in_doubt |= self._sites_of(
                [message for message, outcome in pairs if type(outcome) is not Confirmation]
            )
        return outcomes

    async def aclose(self) -> None:
        await end_tasks(self._checks.values())

    def _sites_of(self, messages: Sequence[Message]) -> dict[str | None, Site]:
        return {site.name: site for message in messages if (site := self._sites.get(message.topic)) is not None}

    async def _start_checks(self, batch: Sequence[Message], deadline: float) -> None:
        """Wait only for new checks, so that an unresponsive broker does not delay every batch."""
        now = time.monotonic()
        started = []

        for name, site in self._sites_of(batch).items():
            is_running = name in self._checks and not self._checks[name].done()
            is_due = now >= self._passed_at.get(name, -inf) + MIN_INTERVAL_SECONDS
            if name in self._in_doubt and is_due and not is_running:
                self._checks[name] = asyncio.create_task(self._check(site), name="reliamq broker identity")
                started.append(self._checks[name])

        if started:
            await asyncio.wait(started, timeout=min(MAX_WAIT_SECONDS, (deadline - now) / 2))

    async def _check(self, site: Site) -> None:
        recorder = self._recorder
        broker = site.members[0]

        try:
            if await identify(broker) != recorder.identities.get(masked(broker.url)):
                await recorder.load()
                await recorder.visit(site)
                await recorder.store()
        except Exception as error:  # the relay reports the outage
            logger.debug("cannot check whether %s was wiped: %s", broker.url, summarize_error(error))
        else:
            self._in_doubt.pop(site.name, None)
            self._passed_at[site.name] = time.monotonic()
