"""What every worker and relay does about the routes of its topics, even if it is not part of a migration."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence

from reliamq.deployment.migration.barrier import has_timed_out, is_premature, reopened
from reliamq.deployment.migration.moved import describe_moved
from reliamq.deployment.migration.repartition import finish_resizing
from reliamq.deployment.registry.entries import Phase, Role, Route
from reliamq.deployment.registry.sessions import Session
from reliamq.deployment.registry.snapshot import Observed
from reliamq.deployment.registry.watcher import Watcher
from reliamq.runtime.errors import summarize_error
from reliamq.runtime.log_throttle import LogThrottle
from reliamq.runtime.polling import poll

__all__ = ["Supervisor"]

logger = logging.getLogger("reliamq.deployment")

TICK_SECONDS = 1.0
RETRY_SECONDS = 5.0
REPEAT_SECONDS = 600.0

STUCK = "topic '%s' is held, because the process that was changing it has stopped, and this one cannot finish: %s"
ABANDONED = "topic '%s' continues unchanged, because the process that held it has stopped"
PREMATURE = (
    "topic '%s' continues unchanged, because an older version of reliamq began to change it without waiting for the "
    "newer publishers. A migration tries again by itself; run a command again with the newer version"
)


class Supervisor:
    """Ends the hold of a crashed coordinator, reports a topic that has moved away, and notices added partitions.

    Args:
        session: The metadata of the broker, or of both brokers.
        resubscribe: Makes a worker reopen the subscriptions of a topic. A relay has none.
    """

    def __init__(self, session: Session, resubscribe: Callable[[str], None] | None) -> None:
        self._session = session
        self._resubscribe = resubscribe
        self._throttle = LogThrottle(REPEAT_SECONDS)

        # The subscriptions are opened later, so they have the partitions of these epochs
        self._epochs = {
            (watcher, topic): entry.value.epoch
            for watcher in session.watchers
            if watcher.snapshot is not None
            for topic, entry in watcher.snapshot.routes.items()
        }

    async def run(self) -> None:
        """Supervise until cancelled."""
        await poll(self._check_routes, TICK_SECONDS)

    def moved_topics(self) -> Sequence[str]:
        """Return the topics that are on a broker which this process lacks."""
        watcher = self._session.watchers[0]
        if watcher.role is not Role.ONLY or watcher.snapshot is None:
            return []

        closed = [topic for topic, entry in watcher.snapshot.routes.items() if entry.value.phase == Phase.CLOSED]
        return [topic for topic in sorted(closed) if topic in self._session.usage.topics]

    async def _check_routes(self) -> float | None:
        delay = None
        for watcher in self._session.watchers:
            routes = {} if watcher.snapshot is None or watcher.error is not None else watcher.snapshot.routes
            for topic in routes.keys() & self._session.usage.topics:
                self._react(watcher, topic, routes[topic].value)
                must_end = has_timed_out(routes[topic]) or is_premature(watcher, topic, routes[topic].value)
                if must_end and not await self._take_over(watcher, topic, routes[topic]):
                    delay = RETRY_SECONDS
        return delay

    def _react(self, watcher: Watcher, topic: str, route: Route) -> None:
        if route.phase == Phase.CLOSED and watcher.role is Role.ONLY and self._throttle.admit(topic):
            logger.error("%s", describe_moved(topic, route, watcher.backend.url, watcher.snapshot))

        is_new_epoch = self._epochs.get((watcher, topic), 0) != route.epoch
        self._epochs[watcher, topic] = route.epoch
        if is_new_epoch and route.partitions and route.phase != Phase.CLOSED and self._resubscribe is not None:
            self._resubscribe(topic)

    async def _take_over(self, watcher: Watcher, topic: str, entry: Observed[Route]) -> bool:
        try:
            if entry.value.phase == Phase.RESIZING:
                await finish_resizing(watcher, topic, entry)
            elif await watcher.write_route(topic, reopened(entry.value), entry.revision) and entry.value.is_changing:
                logger.warning(ABANDONED if has_timed_out(entry) else PREMATURE, topic)
        except Exception as error:  # this or another process tries again
            if self._throttle.admit((topic, STUCK)):
                logger.error(STUCK, topic, summarize_error(error))
            return False
        return True
