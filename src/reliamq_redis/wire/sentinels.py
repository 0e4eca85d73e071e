"""Finds the current primary through Sentinels, and follows it after a failover.

A primary that is cut off from the other servers keeps answering its clients, and a Sentinel on its side of the
partition keeps naming it. So the answer with the highest configuration epoch counts, and the lookup is repeated
periodically even if no command fails.
"""

from __future__ import annotations

import asyncio
import logging
import ssl
import time
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass

from redis.asyncio import Redis
from redis.exceptions import AuthenticationError, ConnectionError as ClientConnectionError

from reliamq.runtime.outage_log import OutageLog
from reliamq.runtime.tasks import end_tasks, run_shielded
from reliamq.spi import BrokerUnavailable
from reliamq_redis.settings import RedisSettings
from reliamq_redis.wire.client import Address, close_clients, make_client
from reliamq_redis.wire.errors import CLIENT_ERRORS, explain_connection_error, is_permanent

__all__ = ["Sentinels", "lookup_failed"]

logger = logging.getLogger("reliamq.redis")

REFRESH_SECONDS = 3.0
DOWN = frozenset({"s_down", "o_down"})
"""The flags with which a Sentinel marks an unreachable primary (Redis documentation, "Sentinel")."""


@dataclass(frozen=True, slots=True)
class _View:
    """What one Sentinel knows about the primary."""

    address: Address
    epoch: int
    is_down: bool
    is_failing_over: bool

    @property
    def rank(self) -> tuple[int, bool, bool]:
        # The Sentinel that leads a failover reports the new epoch with the old address until the failover ends.
        return self.epoch, not self.is_down, not self.is_failing_over


class Sentinels:
    """The Sentinels listed in the URL.

    Args:
        settings: The settings of the backend.
        context: The TLS context, or None for unencrypted connections.
    """

    def __init__(self, settings: RedisSettings, context: ssl.SSLContext | None) -> None:
        self._settings = settings
        self._sentinel_settings = settings.for_sentinels()
        self._context = context

        self._clients: dict[Address, Redis] = {}
        self._primary: Address | None = None
        self._lookup: asyncio.Task[Address] | None = None
        self._requests: set[asyncio.Task[None]] = set()
        self._locks = defaultdict[Address, asyncio.Lock](asyncio.Lock)  # so that each Sentinel needs one connection
        self._refresh_at = 0.0
        self._failure_log = OutageLog(logger)

    @property
    def knows_primary(self) -> bool:
        """Whether `primary` returns at once."""
        return self._primary is not None

    async def primary(self) -> Address:
        """Return the address of the primary. A known address is returned at once and verified in the background.

        Raises:
            BrokerUnavailable: No Sentinel answers, or the primary is down and has no successor yet.
        """
        if self._primary is None:
            return await asyncio.shield(self._start_lookup())

        if time.monotonic() >= self._refresh_at:
            self._start_lookup()
        return self._primary

    def invalidate(self) -> None:
        """Make the next call of `primary` wait for a lookup."""
        self._primary = None

    async def close(self) -> None:
        """Stop the running lookup and close all connections, also if the caller is cancelled."""
        try:
            if self._lookup is not None:
                await run_shielded(end_tasks([self._lookup, *self._requests]))
        finally:
            clients = list(self._clients.values())
            self._clients.clear()
            await close_clients(clients)

    def _start_lookup(self) -> asyncio.Task[Address]:
        """Return the lookup that all concurrent callers share."""
        if self._lookup is None or self._lookup.done():
            self._lookup = asyncio.create_task(self._look_up(), name="Sentinel lookup")
            self._lookup.add_done_callback(self._log_failure)
        return self._lookup

    def _log_failure(self, lookup: asyncio.Task[Address]) -> None:
        """Log the error of a background lookup. Without a known primary, a caller waits for it and raises it."""
        if not lookup.cancelled() and (error := lookup.exception()) is not None and self._primary is not None:
            self._failure_log.warning("cannot look up the primary, so a failover may go unnoticed: %s", error)

    async def _look_up(self) -> Address:
        self._refresh_at = time.monotonic() + REFRESH_SECONDS
        views, errors = await self._ask_majority()

        newest = max(views.values(), key=lambda view: view.rank, default=None)
        if newest is not None and not newest.is_down:
            self._primary = newest.address
            return newest.address

        down = f"Sentinel reports primary '{self._settings.primary}' as down, and no replica has been promoted yet"
        errors |= {sentinel: ClientConnectionError(down) for sentinel, view in views.items() if view.is_down}
        raise lookup_failed(self._settings, errors)

    async def _ask_majority(self) -> tuple[dict[Address, _View], dict[Address, Exception]]:
        """Ask all Sentinels at once, until a majority has answered or the others have failed.

        A failover needs the votes of a majority, so every majority includes a Sentinel that took part in it.
        """
        views: dict[Address, _View] = {}
        errors: dict[Address, Exception] = {}

        async def record_answer(sentinel: Address) -> None:
            try:
                views[sentinel] = await self._ask(sentinel)
            except CLIENT_ERRORS as error:
                errors[sentinel] = error

        sentinels = set(self._settings.addresses)
        pending = {asyncio.create_task(record_answer(sentinel)) for sentinel in sentinels}

        # The slower requests finish in the background, because cancelling one would close its connection
        self._requests |= pending
        for task in pending:
            task.add_done_callback(self._requests.discard)

        while pending and len(views) <= len(sentinels) // 2:
            done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                task.result()
        return views, errors

    async def _ask(self, sentinel: Address) -> _View:
        if sentinel not in self._clients:
            self._clients[sentinel] = make_client(self._sentinel_settings, self._context, sentinel, is_sentinel=True)

        # A frozen Sentinel must leave time for the command that waits for the answers of the others.
        seconds = self._settings.request_timeout_seconds / min(2, len(self._settings.addresses))
        try:
            async with asyncio.timeout(seconds), self._locks[sentinel]:
                state = await self._clients[sentinel].execute_command("SENTINEL MASTER", self._settings.primary)
        except AuthenticationError as error:
            user = self._sentinel_settings.username or "default"
            hint = f"authentication to the Sentinel failed for user '{user}'"
            raise ClientConnectionError(f"{hint}; set 'sentinel_username' and 'sentinel_password'") from error

        flags = set(state["flags"].split(","))
        return _View(
            address=(str(state["ip"]), int(state["port"])),
            epoch=int(state["config-epoch"]),
            is_down=bool(flags & DOWN),
            is_failing_over="failover_in_progress" in flags,
        )


def lookup_failed(settings: RedisSettings, errors: Mapping[Address, Exception]) -> BrokerUnavailable:
    """Return the error for a lookup that no server could answer, given the error of each server."""
    details = [f"{host}:{port}: {explain_connection_error(settings, error)}" for (host, port), error in errors.items()]
    combined = BrokerUnavailable(settings.url, "; ".join(details))

    # The failure is permanent only if it is permanent for every server.
    combined.__cause__ = min(errors.values(), key=lambda error: is_permanent(settings, error))
    return combined
