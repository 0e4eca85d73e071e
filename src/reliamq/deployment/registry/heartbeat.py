"""Keeps the registration of a process in a broker's metadata, withdraws it, and deletes obsolete entries."""

from __future__ import annotations

import asyncio
import logging
import time
import uuid
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from math import inf

from reliamq.deployment.registry.entries import Leader, Registration
from reliamq.deployment.registry.identity import ServiceIdentity
from reliamq.deployment.registry.roster import Process, Roster, current_process
from reliamq.deployment.registry.service import TIMEOUT_SECONDS, share_origin
from reliamq.deployment.registry.snapshot import HEARTBEAT_SECONDS, LIVE_SECONDS, TAKEOVER_SECONDS, Observed, Snapshot
from reliamq.deployment.registry.watcher import Watcher
from reliamq.runtime.backoff import RetryDelay, with_jitter
from reliamq.runtime.errors import summarize_error
from reliamq.runtime.polling import poll
from reliamq.runtime.tasks import end_tasks
from reliamq.spi import BrokerUnavailable, ConfigurationError, Message

__all__ = ["Heartbeat", "Usage"]

logger = logging.getLogger("reliamq.deployment")

TICK_SECONDS = 1.0
DENIED_SECONDS = 60.0
TAKEOVER_RENEWAL_SECONDS = 3.0
WITHDRAWAL_SECONDS = 3.0
CONFLICT_SECONDS = 0.2
REPLACED_SECONDS = 600.0
"""A process deletes the registrations of its own service that are older than this."""
RETIRED_SECONDS = 7 * 86_400.0
"""It deletes those of other services after this long."""

UNWRITABLE = "cannot write the metadata on %s, so a broker migration would not wait for this process: %s"


class Usage:
    """What a process uses on one broker.

    Attributes:
        topics: The topics that it declares or has published, except external ones.
        roles: How many times it runs a `worker` and a `relay`.
        groups: How many of its workers run each (topic, group).
        receiving: How many of those workers are not stopping.
        is_held: Returns whether one of those groups must not start yet.
        handled_types: The message types of each group.
        takeovers: Until when it offers to take over each group, on the monotonic clock.
        schedules: The function of each schedule, by topic and group.
        key_fields: The fields that its keys use, by topic and message type.
        declared_without_key: The topics for which it declares no key.
        published_without_key: Those of them to which it has published.
        key_mismatches: Until when it reports a message with another key, by topic, on the monotonic clock.
    """

    def __init__(self) -> None:
        self.topics: set[str] = set()
        self.roles = Counter[str]()
        self.groups = Counter[tuple[str, str]]()
        self.receiving = Counter[tuple[str, str]]()
        self.is_held: Callable[[tuple[str, str]], bool] = lambda group: False
        self.handled_types: dict[tuple[str, str], frozenset[str]] = {}
        self.takeovers: dict[tuple[str, str], float] = {}
        self.schedules: dict[tuple[str, str], str] = {}
        self.key_fields: dict[str, Mapping[str, tuple[str, ...]]] = {}
        self.declared_without_key: set[str] = set()
        self.published_without_key: set[str] = set()
        self.key_mismatches: dict[str, float] = {}

    def current_takeovers(self) -> set[tuple[str, str]]:
        return {group for group, until in self.takeovers.items() if time.monotonic() < until}

    def record_batch(self, topics: set[str], batch: Sequence[Message]) -> None:
        """Record that the process publishes a batch with these topics."""
        self.topics |= topics
        if unseen := (topics & self.declared_without_key) - self.published_without_key:
            unkeyed = {message.topic for message in batch if message.key is None and message.only_group is None}
            self.published_without_key |= unseen & unkeyed


class Heartbeat:
    """Writes a registration whenever no other process with the same configuration has done so recently.

    It writes early to add or renew its line in the `Roster`, which postpones the next write of the others.

    Args:
        watcher: The broker.
        partner: The other broker of a migration, or None.
        usage: A live view of what the process uses.
        service: The service.

    Attributes:
        registered: The latest registration whose roster is known to include this process, or None.
    """

    def __init__(self, watcher: Watcher, partner: Watcher | None, usage: Usage, service: ServiceIdentity) -> None:
        self._watcher = watcher
        self._partner = partner
        self._usage = usage
        self._service = service
        self.registered: Registration | None = None
        self._token = uuid.uuid4().hex[:12]
        self._worker_keys: set[str] = set()  # of the registrations with groups that may list this process
        self._done: tuple[object, ...] | None = None
        self._has_warned = False
        self._lock = asyncio.Lock()
        self._refreshing: asyncio.Task[bool] | None = None
        self._backoff = RetryDelay(first=2 * TICK_SECONDS, ceiling=HEARTBEAT_SECONDS)

    async def run(self) -> None:
        """Write heartbeats until cancelled."""
        try:
            await poll(self._beat, TICK_SECONDS, self._report)
        finally:
            if self._refreshing is not None:
                await end_tasks({self._refreshing})

    async def beat_now(self) -> None:
        """Write the registration if it is due, and read it back. Errors are logged."""
        try:
            await self._beat()
        except Exception as error:
            self._report(error)
        else:
            if self._watcher.error is None:
                await self._watcher.try_refresh()

    async def withdraw(self) -> None:
        """Leave the registrations of a worker, after `run` has ended. If that fails, they expire."""
        try:
            async with asyncio.timeout(WITHDRAWAL_SECONDS):
                while self._worker_keys and self._watcher.error is None:
                    await self._leave(min(self._worker_keys))
        except Exception as error:
            logger.info("cannot withdraw the registration on %s: %s", self._watcher.backend.url, summarize_error(error))

    async def _beat(self) -> None:
        async with self._lock:
            await self._write_if_due()

    async def _write_if_due(self) -> None:
        watcher = self._watcher
        usage = self._usage
        if watcher.error is not None:
            return

        snapshot = watcher.snapshot or await watcher.refresh()
        state = (snapshot, len(usage.topics), len(+usage.groups), len(+usage.receiving), usage.current_takeovers())
        if state == self._done:
            return

        registration = await self._describe(snapshot)
        stored = snapshot.registrations.get(registration.key)
        is_missing = self._is_missing_from(stored)
        is_due = stored is None or snapshot.age_of(stored) >= HEARTBEAT_SECONDS or is_missing
        if is_due and self._should_refresh(registration, snapshot) and await self._refresh_service():
            await self._write_if_due()
            return

        if registration.groups:  # before the write, which may take effect although it fails
            self._worker_keys.add(registration.key)

        if is_due and await self._renew(registration, stored):
            for name in _obsolete(snapshot, registration, watcher.possibly_live()):
                await watcher.delete(name)
        elif is_missing and registration.groups:  # a worker waits until it is listed
            await watcher.refresh()  # for another attempt in the next tick
            return
        elif is_missing:  # a publisher does not, even if the read fails
            self.registered = registration
            await watcher.refresh()  # for another attempt before this process's line expires

        self.registered = registration
        if not registration.handled_types:  # otherwise a reader could miss both registrations, and skip those types
            for key in sorted(self._worker_keys - {registration.key}):
                await self._leave(key)
        self._done = state
        self._backoff.reset()

    async def _refresh_service(self) -> bool:
        """Return whether the service has changed. A slow read goes on, because cancelling it costs its connection."""
        if self._refreshing is not None and not self._refreshing.done():
            return False

        self._refreshing = asyncio.create_task(self._service.refresh(), name="reliamq database identity")
        done, _ = await asyncio.wait({self._refreshing}, timeout=TIMEOUT_SECONDS)
        return bool(done) and self._refreshing.result()

    def _is_missing_from(self, stored: Observed[Registration] | None) -> bool:
        """Return whether a registration lacks anything that the heartbeat of another process would not add."""
        if self._roster_of(stored).is_due(self._process()):
            return True

        ages = _takeover_ages(stored)
        return any(ages.get(group, inf) >= TAKEOVER_RENEWAL_SECONDS for group in self._usage.current_takeovers())

    async def _renew(self, registration: Registration, stored: Observed[Registration] | None) -> bool:
        roster = self._roster_of(stored).renewed_by(self._process())
        ages = _takeover_ages(stored) | dict.fromkeys(self._usage.current_takeovers(), 0.0)
        value = replace(_with(registration, roster, ages), is_id_unverified=self._service.is_unverified)
        return await self._write(registration.key, value, stored)

    async def _leave(self, key: str) -> None:
        """Remove this process from the roster of a registration. The last process marks it as stopped."""
        while (stored := (await self._watcher.refresh()).registrations.get(key)) is not None:
            roster = self._roster_of(stored)
            others = roster.without(self._token)
            value = _with(stored.value, others, _takeover_ages(stored)) if others.ages else stored.value.stopped()
            if others == roster or await self._write(key, value, stored):
                break
            await asyncio.sleep(with_jitter(CONFLICT_SECONDS, 1.0))  # the processes of a host stop together

        self._worker_keys.discard(key)

    def _process(self) -> Process:
        return current_process(+self._usage.roles, self._token)

    async def _write(self, key: str, registration: Registration, stored: Observed[Registration] | None) -> bool:
        revision = 0 if stored is None else stored.revision
        return await self._watcher.write(Registration.name_for(key), registration, revision)

    def _roster_of(self, stored: Observed[Registration] | None) -> Roster:
        if stored is None:
            return Roster()

        elapsed = time.monotonic() - stored.written_at
        if elapsed >= LIVE_SECONDS and stored.value.groups and stored.value in self._watcher.possibly_live():
            return Roster.after_outage(stored.value)  # the other workers may not have reached the broker again yet
        return Roster.of(stored.value, elapsed)

    def _should_refresh(self, own: Registration, snapshot: Snapshot) -> bool:
        """A process that only publishes keeps no background connection, so it waits for a sign of a move."""
        other_ids = {other.database_id for other in snapshot.live_registrations()} - {own.database_id}
        return bool(+self._usage.roles) or any(share_origin(own.database_id, other_id) for other_id in other_ids)

    async def _describe(self, snapshot: Snapshot) -> Registration:
        service = await self._service.get()
        topics = tuple(sorted(self._usage.topics))
        groups = tuple(sorted(group for group in +self._usage.groups if not self._usage.is_held(group)))
        partner = "" if self._partner is None else self._partner.identity
        usage = self._usage
        types = {group: types for group, types in usage.handled_types.items() if usage.receiving[group]}
        now = time.monotonic()

        return Registration(
            service.name,
            service.database_id,
            self._watcher.role,
            partner,
            topics,
            groups,
            handled_types=tuple((*group, tuple(sorted(types[group]))) for group in groups if group in types),
            schedules=tuple((group[0], usage.schedules[group]) for group in groups if group in usage.schedules),
            key_fields=tuple(
                sorted((topic, *entry) for topic, fields in usage.key_fields.items() for entry in fields.items())
            ),
            unkeyed_topics=_keyed_by_others(snapshot, usage.published_without_key),
            key_mismatches=tuple(sorted(topic for topic, until in usage.key_mismatches.items() if now < until)),
            environment=self._watcher.environment,
        )

    def _report(self, error: Exception) -> float:
        if isinstance(error, BrokerUnavailable) or self._watcher.error is not None:  # the watcher reports these
            logger.debug("cannot write a heartbeat: %r", error)
        elif not self._has_warned:
            self._has_warned = True
            logger.warning(UNWRITABLE, self._watcher.backend.url, summarize_error(error))
        return DENIED_SECONDS if isinstance(error, ConfigurationError) else self._backoff.longer()


def _takeover_ages(stored: Observed[Registration] | None) -> dict[tuple[str, str], float]:
    ages = {} if stored is None else stored.value.takeover_ages(time.monotonic() - stored.written_at)
    return {group: age for group, age in ages.items() if age < TAKEOVER_SECONDS}


def _with(registration: Registration, roster: Roster, takeover_ages: Mapping[tuple[str, str], float]) -> Registration:
    takeovers = [(*group, round(age, 1)) for group, age in sorted(takeover_ages.items())]
    return replace(registration, processes=roster.lines, takeovers=takeovers)


def _keyed_by_others(snapshot: Snapshot, topics: set[str]) -> tuple[str, ...]:
    """Leave out the topics that have no key anywhere, so that publishing them does not change the registration."""
    others = snapshot.live_registrations() if topics else ()
    return tuple(sorted(topics & {topic for other in others for topic, _, _ in other.declared_keys()}))


def _obsolete(snapshot: Snapshot, own: Registration, possibly_live: Collection[Registration]) -> Iterator[str]:
    for key, entry in snapshot.registrations.items():
        limit = REPLACED_SECONDS if entry.value.owner == own.owner else RETIRED_SECONDS
        if snapshot.age_of(entry) > limit and entry.value != own and entry.value not in possibly_live:
            yield Registration.name_for(key)

    for key, leader in snapshot.leaders.items():
        if snapshot.age_of(leader) > REPLACED_SECONDS:
            yield Leader.name_for(key)
