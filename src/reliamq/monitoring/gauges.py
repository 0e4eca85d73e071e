"""Asks the broker and the outbox for their backlog every ten seconds, and sets the gauges.

While either of the two does not answer, its gauges are removed, because an old value would hide a growing backlog.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from functools import partial
from typing import TypeVar

import anyio

from reliamq.brokers import Brokers
from reliamq.monitoring.status import ByTenant, asking_broker, asking_outbox, asking_tenants
from reliamq.settings import Settings
from reliamq.spi import Backend, GroupStatus, NotPermitted, OutboxStatus, TopicSpec
from reliamq.spi._open_files import EXHAUSTED, name_exhaustion
from reliamq.telemetry import names
from reliamq.telemetry.health import Pulse
from reliamq.telemetry.registry import Labels, tally
from reliamq.tenancy.listing import Tenants

__all__ = ["OUTBOX_FACTOR", "TENANTS_FACTOR", "each_broker", "keep_asking", "poll_gauges"]

logger = logging.getLogger("reliamq.status")
T = TypeVar("T")
Gauge = tuple[names.Metric, Labels, float]
Name = str | None
"""The name of a broker; None if the application has only one."""
EVERY_SECONDS, AGAIN_SECONDS, LONGEST_SECONDS = 10.0, 2.0, 300.0
REFUSED_SECONDS = 60.0
OUTBOX_FACTOR = 20
"""To spare a slow database, the pause after counting the outbox lasts at least this many times as long as the count."""
TENANTS_FACTOR = 2
"""With tenants the pause is shorter, because one tenant that does not answer makes the whole count take long."""
BROKER = "reliamq.broker"
"""The label that says which of several brokers is up."""
OF_BROKER = (names.BROKER_UP, names.UNFINISHED, names.GROUP_AGE, names.RETRYING, names.MEMBERS, names.DEAD_LETTERS)
OF_OUTBOX = (names.OUTBOX_UP, names.WAITING, names.OUTBOX_AGE, names.PARKED)


async def poll_gauges(
    backend: Backend, specs: Sequence[TopicSpec], settings: Settings, tenants: Tenants | None, pulse: Pulse
) -> None:
    """Keep the gauges up to date until cancelled, and log errors.  Note in `pulse` whether the broker answers."""
    try:
        async with anyio.create_task_group() as tasks:
            each = each_broker(backend, specs)
            answers = _Answers(each, pulse)
            for name, (one, own) in each.items():
                whom = "the broker" if name is None else f"broker '{name}'"
                tasks.start_soon(keep_asking, whom, partial(asking_broker, one, own), partial(answers.take, name), 0)
            if tenants is not None and tally.wanted:
                counting_all = partial(asking_tenants, settings, tenants)
                tasks.start_soon(keep_asking, "the list of tenants", counting_all, _take_tenants, TENANTS_FACTOR)
            elif settings.database is not None and tally.wanted:
                counting = partial(asking_outbox, settings)
                tasks.start_soon(keep_asking, "the outbox", counting, _take_outbox, OUTBOX_FACTOR)
    finally:
        tally.replace((*OF_BROKER, *OF_OUTBOX), ())


def each_broker(backend: Backend, specs: Sequence[TopicSpec]) -> Mapping[Name, tuple[Backend, Sequence[TopicSpec]]]:
    """Return the backend and the topics of each broker."""
    if not isinstance(backend, Brokers):
        return {None: (backend, specs)}
    return {one.name: (one.backend, backend.routes.specs_of(one, specs)) for one in backend.routes.in_use()}


async def keep_asking(
    whom: str,
    connect: Callable[[], AbstractAsyncContextManager[Callable[[], Awaitable[T]]]],
    take: Callable[[T | Exception], None],
    factor: float,
) -> None:
    """Ask until cancelled, connect again after an error, and pass each answer or error to `take`.

    factor: the pause after a question lasts at least this many times as long as the question took, up to five minutes.
    """
    failed_with = None

    async def pause(least: float) -> None:
        await anyio.sleep(min(max(least, factor * (time.monotonic() - began)), LONGEST_SECONDS))

    while True:
        began = time.monotonic()
        try:
            async with connect() as ask:
                while True:
                    take(await ask())
                    failed_with = None
                    await pause(EVERY_SECONDS)
                    began = time.monotonic()
        except Exception as error:  # no error in monitoring may stop the worker or the relay
            take(error)
            if type(error) is not failed_with:
                logger.warning("%s does not tell what waits, trying again: %s", whom, str(error).partition("\n")[0])
            failed_with = type(error)
            await pause(REFUSED_SECONDS if isinstance(error, NotPermitted) else AGAIN_SECONDS)


class _Answers:
    """Sets the gauges of the groups, and notes in a pulse whether any broker answers.

    One broker is enough, because a process that is not ready is taken from the topics of the other brokers too.
    """

    def __init__(self, brokers: Iterable[Name], pulse: Pulse) -> None:
        self._pulse, self._failures, self._gauges = pulse, dict.fromkeys(brokers, 0), dict[Name, list[Gauge]]()

    def take(self, broker: Name, answer: Sequence[GroupStatus] | Exception | None) -> None:
        is_silent = isinstance(answer, Exception) and not isinstance(answer, NotPermitted)  # a refusal is an answer
        self._failures[broker] = self._failures[broker] + 1 if is_silent else 0
        if not is_silent:
            self._pulse.trouble = None
        elif min(self._failures.values()) > 1:  # one failure may be a leader change, which would make all unready
            self._pulse.trouble = EXHAUSTED if EXHAUSTED in name_exhaustion(str(answer)) else "it does not answer"
        if answer is not None:
            self._gauges[broker] = _broker_gauges(answer, () if broker is None else ((BROKER, broker),))
            tally.replace(OF_BROKER, [one for gauges in self._gauges.values() for one in gauges])


def _broker_gauges(answer: Sequence[GroupStatus] | Exception, labels: Labels) -> list[Gauge]:
    if isinstance(answer, Exception):
        return [(names.BROKER_UP, labels, 0)]
    return [(names.BROKER_UP, labels, 1), *(one for group in answer for one in _gauges(group))]


def _gauges(status: GroupStatus) -> Iterator[Gauge]:
    """Yield each gauge of a group whose value is known."""
    labels = (names.TOPIC, status.topic), (names.GROUP, status.group)
    values = {
        names.UNFINISHED: status.unfinished,
        names.GROUP_AGE: status.oldest_seconds if "oldest_seconds" in status.estimates else status.oldest_seconds or 0,
        names.RETRYING: status.retrying,
        names.MEMBERS: len(status.members),
        names.DEAD_LETTERS: status.dead_letters,
    }
    return ((metric, labels, value) for metric, value in values.items() if value is not None)


def _take_outbox(answer: OutboxStatus | Exception) -> None:
    tally.replace(OF_OUTBOX, _outbox_gauges(answer, ()))


def _take_tenants(answer: ByTenant | Exception) -> None:
    if isinstance(answer, Exception):
        _take_outbox(answer)
    else:
        gauges = [one for name, status in answer.items() for one in _outbox_gauges(status, ((names.TENANT, name),))]
        tally.replace(OF_OUTBOX, gauges)


def _outbox_gauges(answer: OutboxStatus | Exception, labels: Labels) -> list[Gauge]:
    values: dict[names.Metric, float] = {names.OUTBOX_UP: 0}
    if not isinstance(answer, Exception):
        values = {names.OUTBOX_UP: 1, names.OUTBOX_AGE: answer.oldest_seconds or 0}
        values |= {names.WAITING: answer.waiting, names.PARKED: answer.parked}
    return [(metric, labels, value) for metric, value in values.items()]
