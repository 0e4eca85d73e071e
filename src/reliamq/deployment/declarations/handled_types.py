"""Keeps a worker from skipping a message type that another worker of its group handles (C14).

A worker registers its types before it subscribes. Before a worker skips a type for the first time, it reads the
registry. Further skips rely on the regular reads for `SKIP_LEASE_SECONDS`, so they cost no request. In return, a worker
with an additional type is ready only when those leases have ended.

A worker withdraws its types when it begins to stop. It may only be restarting, so the others skip those types only
after `RESTART_SECONDS`.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Collection, Iterable, Iterator
from math import inf

import anyio

from reliamq.consuming.peers import Peers
from reliamq.consuming.postponed import Postponed
from reliamq.deployment.declarations.keys import describe_different_keys, describe_unkeyed_publisher
from reliamq.deployment.declarations.takeovers import can_take_over, is_taken_over
from reliamq.deployment.registry.entries import Registration
from reliamq.deployment.registry.sessions import Session
from reliamq.deployment.registry.snapshot import Snapshot
from reliamq.deployment.registry.watcher import POLL_SECONDS, Watcher
from reliamq.handlers import Handler
from reliamq.parts._finding_codes import with_code
from reliamq.runtime.waits import Reason
from reliamq.spi import Finding, Message, Severity
from reliamq.telemetry.health import HEARTBEAT_SECONDS, ComponentHealth
from reliamq.topics.groups import GroupKey

__all__ = ["RegisteredPeers", "find_mixed_groups", "types_of"]

logger = logging.getLogger("reliamq.deployment")

SKIP_LEASE_SECONDS = POLL_SECONDS + 2.0
ROUTINE_SECONDS = 60.0
"""A type is skipped routinely while its messages are at most this far apart."""
MAX_ROUTINE_TYPES = 1000
REQUEST_SECONDS = 5.0
RETRY_SECONDS = 2.0
OFFER_SECONDS = 3 * HEARTBEAT_SECONDS
"""A consumer keeps offering a takeover for this long after it was last able to, so that a rebalance does not end it."""
RESTART_SECONDS = 30.0
KEY_REPORT_SECONDS = 3600.0
MAX_ANNOUNCING_SECONDS = 60.0
"""A worker that cannot write its registration becomes ready after this long. The heartbeat reports the error."""
DEPLOY_SECONDS = 600.0
"""Two functions may share a schedule for this long, because a deploy may be renaming one."""

UNREADABLE = "cannot read from the broker whether another worker of the group handles this type"
OTHER_KEY = "Message {} has another key than this worker declares."
MISSING_KEY = "Message {} has no key, although this worker declares one."
LEFT_TO_OTHERS = "topic '%s', group '%s': only workers of another version handle %s, so they get these messages"
NO_LONGER_HANDLED = (
    "topic '%s', group '%s': the last worker that handled %s has stopped, so these messages no longer wait for it"
)


def types_of(handlers: Collection[Handler]) -> frozenset[str]:
    """Return what the handlers of one group accept. An upcast counts too, because it may return any type."""
    upcasts = {_upcast_of(name) for handler in handlers for name in handler.topic.reader.upcasts}
    return frozenset({handler.message_type for handler in handlers} | upcasts)


def _upcast_of(message_type: str) -> str:
    return f"{message_type} (upcast)"


def _names_of(published_type: str, current_type: str) -> set[str]:
    """Return the registered names under which a worker would handle a message."""
    return {published_type, current_type, _upcast_of(published_type)}


def _versions_of(group: GroupKey, registrations: Iterable[Registration]) -> set[frozenset[str]]:
    """Return the distinct sets of types that the workers of a group handle."""
    return {types for registration in registrations if (types := registration.types_of(group))}


class RegisteredPeers(Peers):
    """The other workers of a group, according to the registry.

    Args:
        session: The registry of the topic's broker.
        group: The topic and the group.
        types: The result of `types_of` in this worker.
    """

    def __init__(self, session: Session, group: GroupKey, types: frozenset[str]) -> None:
        self._session = session
        self._group = group
        self._types = types

        self._snapshots: list[Snapshot | None] = []
        self._versions: list[set[frozenset[str]]] = []  # for each broker of a migration
        self._missing_types = frozenset[str]()  # other workers handle them
        self._awaited_types = set[str]()  # those of them that this worker has received
        self._abandoned_types = set[str]()  # it has awaited them, and has not received them again since
        self._withdrawn_at: dict[str, float] = {}  # by type; when the last other worker with it has stopped
        self._checked_at: dict[str, float] = {}  # by type
        self._rivals_since: dict[str, float] = {}  # the other functions of the group's schedule
        self._announced_at = time.monotonic() + MAX_ANNOUNCING_SECONDS

    async def announce(self) -> None:
        self._update()
        if len(self._types) > 1 or self._has_narrower_peer():
            with anyio.move_on_after(REQUEST_SECONDS):
                await self._session.register()

    def update_waits(self, health: ComponentHealth) -> None:
        self._update()
        now = time.monotonic()
        waits = health.waits
        watchers = self._session.watchers

        if self._announced_at > now + SKIP_LEASE_SECONDS and self._session.is_registered(self._group):
            self._announced_at = now + SKIP_LEASE_SECONDS

        rivals = [function for function, since in self._rivals_since.items() if now > since + DEPLOY_SECONDS]
        waits.update(Reason.SCHEDULE_SHARED, applies=bool(rivals), detail=min(rivals, default=""))
        waits.update(Reason.ANNOUNCING_TYPES, applies=now < self._announced_at and self._has_narrower_peer())

        awaited = sorted(self._awaited_types)
        waits.update(Reason.HANDLED_BY_PEERS, applies=bool(awaited), detail=", ".join(awaited))
        waits.update(Reason.LEFT_TO_PEERS, applies=bool(awaited) and is_taken_over(self._group, self._types, watchers))
        if awaited:
            for watcher in watchers:
                watcher.poll_often()

        if self._has_narrower_peer() and can_take_over(health):
            self._session.usage.takeovers[self._group] = now + OFFER_SECONDS

    def _has_narrower_peer(self) -> bool:
        return any(self._types - types for versions in self._versions for types in versions)

    async def handle(self, published_type: str, current_type: str) -> bool:
        now = time.monotonic()
        is_counted = published_type in self._checked_at or len(self._checked_at) < MAX_ROUTINE_TYPES
        name = published_type if is_counted else ""
        is_routine = now < self._checked_at.get(name, -inf) + ROUTINE_SECONDS

        for watcher in self._session.watchers:
            is_leased = watcher.snapshot is not None and now < watcher.snapshot.read_at + SKIP_LEASE_SECONDS
            if not (is_routine and is_leased):
                await self._refresh(watcher)
        self._checked_at[name] = now

        self._update()
        if not self._missing_types and not self._abandoned_types:
            return False

        names = _names_of(published_type, current_type)
        awaited = self._missing_types & names
        if not awaited <= self._awaited_types:
            logger.info(LEFT_TO_OTHERS, *self._group, ", ".join(sorted(awaited)))
            self._awaited_types |= awaited

        abandoned = self._abandoned_types & names
        if abandoned and not awaited and not self.may_be_restarting(published_type, current_type):
            logger.warning(NO_LONGER_HANDLED, *self._group, ", ".join(sorted(abandoned)))
            self._abandoned_types -= abandoned
        return bool(awaited)

    def may_be_restarting(self, published_type: str, current_type: str) -> bool:
        withdrawn_at = max(self._withdrawn_at.get(name, -inf) for name in _names_of(published_type, current_type))
        return time.monotonic() < withdrawn_at + RESTART_SECONDS

    async def _refresh(self, watcher: Watcher) -> None:
        if watcher.error is None:  # otherwise the watcher is retrying already
            await watcher.try_refresh()

        # During a migration, the topics of one broker continue while the other is down
        if all(each.error is not None for each in self._session.watchers) and not watcher.is_failing_open:
            raise Postponed(RETRY_SECONDS, UNREADABLE)

    def report_other_key(self, message: Message) -> None:
        self._report_keys((MISSING_KEY if message.key is None else OTHER_KEY).format(message.id))

    def _report_keys(self, evidence: str) -> None:
        topic = self._group[0]
        now = time.monotonic()
        reported_until = self._session.usage.key_mismatches
        if now >= reported_until.get(topic, -inf):
            logger.warning("%s", describe_different_keys(topic, evidence))
        reported_until[topic] = now + KEY_REPORT_SECONDS

    def _update(self) -> None:
        watchers = self._session.watchers
        snapshots = [watcher.snapshot for watcher in watchers]
        if snapshots == self._snapshots:
            return

        self._snapshots = snapshots
        self._versions = [_versions_of(self._group, watcher.possibly_live()) for watcher in watchers]
        handled = frozenset(name for versions in self._versions for types in versions for name in types)
        self._withdrawn_at |= dict.fromkeys(self._missing_types - handled, time.monotonic())
        self._missing_types = handled - self._types

        self._abandoned_types |= self._awaited_types - self._missing_types
        self._awaited_types &= self._missing_types

        for snapshot in filter(None, snapshots):
            for registration in snapshot.live_registrations():
                if self._group[0] in registration.unkeyed_topics:
                    self._report_keys(describe_unkeyed_publisher(registration))

        if (own := self._session.usage.schedules.get(self._group)) is not None:
            self._rivals_since = {
                function: self._rivals_since.get(function, time.monotonic())
                for watcher in watchers
                for registration in watcher.possibly_live()
                for topic, function in registration.schedules
                if topic == self._group[0] and function != own
            }


def find_mixed_groups(groups: Iterable[GroupKey], registrations: Collection[Registration]) -> Iterator[Finding]:
    """Yield a finding for each group whose running workers handle different types."""
    for topic, group in groups:
        versions = _versions_of((topic, group), registrations)
        if len(versions) > 1:
            disputed = frozenset.union(*versions) - frozenset.intersection(*versions)
            finding = Finding(
                Severity.RISKS,
                f"group '{group}' of topic '{topic}'",
                "the set of handled types",
                "different between workers",
                "the same",
                f"Only some workers handle {', '.join(sorted(disputed))}. These messages wait for those workers, and "
                "are no longer handled once the last one has stopped.",
                "Finish the deploy. If the workers belong to different services, give each its own group.",
                promise="C14",
                problem="its workers handle different message types",
            )
            yield with_code(finding, Reason.HANDLED_BY_PEERS, topic, group)
