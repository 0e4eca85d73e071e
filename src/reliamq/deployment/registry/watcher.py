"""Keeps a recent snapshot of a broker's metadata, and says for how long a publisher may rely on it."""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, cast

import anyio

from reliamq.brokers.first_contact import require_checked
from reliamq.deployment.registry.entries import Leader, Plan, Registration, Role, Route, ScheduleOwner
from reliamq.deployment.registry.marks import mark_in
from reliamq.deployment.registry.snapshot import Snapshot, parse
from reliamq.runtime.backoff import RetryDelay
from reliamq.runtime.environment import WrongEnvironment, require_environment
from reliamq.runtime.errors import summarize_error
from reliamq.runtime.outage_log import OutageLog
from reliamq.settings import masked
from reliamq.spi import Backend, BrokerUnavailable, ConfigurationError, KeepsMetadata, KnowsIdentity, Metadata

__all__ = ["EXTENDED_LEASE_SECONDS", "LONG_LEASE_SECONDS", "POLL_SECONDS", "SHORT_LEASE_SECONDS", "Watcher"]

logger = logging.getLogger("reliamq.deployment")


EXTENDED_LEASE_SECONDS = 120.0
"""For how long after a read a publisher may rely on an open route. A hold is planned this long in advance."""
LONG_LEASE_SECONDS = 15.0
"""The same if a change is planned or likely, and always up to version 0.4. A hold is announced this long in advance."""
SHORT_LEASE_SECONDS = 1.0
"""The same for a route with an announced hold."""
BRIEF_READ_SECONDS = 1.0
POLL_SECONDS = 5.0
CHANGING_POLL_SECONDS = 1.0
WAITING_POLL_SECONDS = 2.0
REQUEST_TIMEOUT_SECONDS = 60.0
STOPPED_SECONDS = 30.0
"""A process has certainly stopped if it has not renewed its registration for this long while the broker was up."""
LONGEST_OUTAGE_SECONDS = 3600.0
"""No outage is taken to explain a registration that is older than this."""

UNREADABLE = (
    "cannot read the metadata on %s, so this process would not notice a broker migration or added partitions: %s"
)
KEEPS_FAILING = "cannot %s on %s although the broker responds, so a broker migration would stall: %s"
WRITING = "write the metadata"
IDENTIFYING = "read or store the identity"


@dataclass(frozen=True, slots=True)
class _Request:
    operation: Callable[[Metadata], Awaitable[Any]]
    result: asyncio.Future[Any]
    """The operation's result or its error, as a value, because the caller may no longer wait for it."""


class Watcher:
    """Reads and writes the metadata of one broker, while tasks run `serve` and `poll`.

    Args:
        backend: The broker, which must implement `KeepsMetadata`.
        role: The setting that names it.
        environment: The setting `environment`, or empty. Reads fail if the broker has another mark, which ends the
            heartbeats and the leases. With None, the mark is ignored.

    Attributes:
        snapshot: The latest snapshot, or None before the first read has succeeded.
        error: The error of the latest read, or None.
        identity: The broker's identity as `read_identity` last returned it, or an empty string.
        observers: Each is called soon after every read, whether it succeeds or fails.
    """

    def __init__(self, backend: Backend, role: Role, environment: str | None = None) -> None:
        self.environment = environment
        self.backend = backend
        self.role = role
        self.snapshot: Snapshot | None = None
        self.error: Exception | None = None
        self.identity = ""
        self.observers: list[Callable[[], None]] = []
        self._polls_often_until = -math.inf
        self._requests = asyncio.Queue[_Request]()
        self._fail_open_until = -math.inf
        self._readable_since = -math.inf
        self._extended_until = -math.inf
        self._unsettled_since: dict[str, float] = {}  # by topic
        self._brief_read_until = -math.inf
        self._has_warned = False
        self._has_responded = False  # whether the broker answered a probe after the latest read had failed
        self._failed_at: dict[str, float] = {}
        self._failure_log = OutageLog(logger)

    # --- leases ----------------------------------------------------------------------------------------------------

    def route_of(self, topic: str) -> Route | None:
        return None if self.snapshot is None else self.snapshot.route_of(topic)

    def lease_end(self, topic: str) -> float:
        """Return until when the known route of a topic is certainly not drained, on the monotonic clock."""
        route = self.route_of(topic)
        read_at = -math.inf if self.snapshot is None else self.snapshot.read_at
        if route is not None and route.is_changing:
            return read_at + SHORT_LEASE_SECONDS
        if route is not None and route.plan != Plan.NONE:
            return read_at + LONG_LEASE_SECONDS

        extended_until = -math.inf if topic in self._unsettled_since else self._extended_until
        return max(read_at + LONG_LEASE_SECONDS, extended_until, self._fail_open_until)

    def unsettled_seconds(self, topic: str) -> float:
        """Return for how long a topic has had a process that migrates or has an older version. See `_extend_leases`."""
        now = time.monotonic()
        return now - self._unsettled_since.get(topic, now)

    def _extend_leases(self, read_at: float) -> None:
        """Extend the leases, except beside a migration or a version up to 0.4, which holds a topic without a plan."""
        now = time.monotonic()
        self._unsettled_since = {
            topic: self._unsettled_since.get(topic, now)
            for registration in self.possibly_live()
            if registration.role != Role.ONLY or registration.takeovers is None
            for topic in registration.topics
        }
        if self.role is Role.ONLY:
            self._extended_until = read_at + EXTENDED_LEASE_SECONDS

    async def refresh_if_quick(self) -> None:
        """Try a read before an extended lease is used, in case an older version has changed a route without a plan.

        That protects a process that was frozen. A slow broker delays sends only briefly, once in each long lease.
        """
        now = time.monotonic()
        if self.snapshot is None or not self.snapshot.read_at + LONG_LEASE_SECONDS <= now < self._extended_until:
            return

        if now >= self._brief_read_until + LONG_LEASE_SECONDS:
            self._brief_read_until = now + BRIEF_READ_SECONDS
        if now < self._brief_read_until:
            with anyio.move_on_after(self._brief_read_until - now):
                await self.try_refresh()

    def is_current(self, topic: str) -> bool:
        """Return whether enough of a topic's lease is left for an ordinary send."""
        return time.monotonic() + SHORT_LEASE_SECONDS / 2 < self.lease_end(topic)

    @property
    def is_failing_open(self) -> bool:
        """Whether the process works without the metadata, because the broker responds but withholds it."""
        return time.monotonic() < self._fail_open_until

    def possibly_live(self) -> list[Registration]:
        """Return the registrations whose processes may be running. An outage or a wrong clock makes them look old."""
        if (snapshot := self.snapshot) is None:
            return []

        has_watched = snapshot.read_at >= self._readable_since + STOPPED_SECONDS
        limit = STOPPED_SECONDS if has_watched else LONGEST_OUTAGE_SECONDS
        entries = snapshot.registrations.values()
        return [entry.value for entry in entries if snapshot.age_of(entry) < limit and not entry.value.has_stopped]

    # --- requests --------------------------------------------------------------------------------------------------

    async def refresh(self) -> Snapshot:
        """Return a snapshot whose read began after this call. Raises the errors of `Metadata.read`."""
        requested_at = time.monotonic()
        known = self.snapshot

        async def read(metadata: Metadata) -> Snapshot:
            if self.snapshot is None or self.snapshot is known or self.snapshot.read_at <= requested_at:
                started = time.monotonic()
                entries = await metadata.read()
                if self.environment is not None:
                    require_environment(self.environment, mark_in(entries), f"broker {masked(self.backend.url)}")

                if self.snapshot is None or started > self.snapshot.read_at + LONG_LEASE_SECONDS:
                    self._readable_since = started

                self.snapshot = parse(entries, started, self.snapshot)
                self._extend_leases(started)
                self.error = None
                self._has_responded = False
                self._fail_open_until = -math.inf
            return self.snapshot

        try:
            return await self._request(read)
        except Exception as error:
            self.error = error
            if isinstance(error, WrongEnvironment):
                self._fail_open_until = -math.inf
                self._extended_until = -math.inf
            elif isinstance(error, ConfigurationError):
                self._fail_open(error)
            raise
        finally:
            self._notify_observers()

    def _notify_observers(self) -> None:
        for observer in self.observers:  # not directly, so that an observer's error cannot fail a read
            asyncio.get_running_loop().call_soon(observer)

    async def write(self, name: str, entry: Registration | Route | Leader | ScheduleOwner, revision: int) -> bool:
        """Store an entry if it still has this revision, and return whether it had. Raises its errors."""
        try:
            is_written = await self._request(
                lambda metadata: metadata.write(name, entry.encode(time.time()), revision=revision)
            )
        except BrokerUnavailable as error:
            self._note_failure(WRITING, error)
            raise

        if is_written:
            self._failed_at.pop(WRITING, None)
        return is_written

    async def write_route(self, topic: str, route: Route, revision: int) -> bool:
        """Like `write`, and refresh the snapshot afterwards."""
        is_written = await self.write(Route.name_for(topic), route, revision)
        await self.refresh()
        return is_written

    async def delete(self, name: str) -> None:
        await self._request(lambda metadata: metadata.delete(name))

    async def read_identity(self) -> str:
        """Return the broker's identity, which changes if the broker is wiped."""
        try:
            await require_checked(self.backend)
            self.identity = await cast("KnowsIdentity", self.backend).read_identity()
        except Exception as error:
            self._note_failure(IDENTIFYING, error)
            raise

        self._failed_at.pop(IDENTIFYING, None)
        return self.identity

    def _note_failure(self, operation: str, error: Exception) -> None:
        """Warn if an operation fails again although a read has succeeded in between, so that no outage explains it."""
        if self.snapshot is not None and self.snapshot.read_at > self._failed_at.get(operation, math.inf):
            self._failure_log.warning(KEEPS_FAILING, operation, self.backend.url, summarize_error(error), key=operation)
        self._failed_at[operation] = time.monotonic()

    async def _request[T](self, operation: Callable[[Metadata], Awaitable[T]]) -> T:
        request = _Request(operation, asyncio.get_running_loop().create_future())
        self._requests.put_nowait(request)

        result: T | Exception = await request.result
        if isinstance(result, Exception):
            raise result
        return result

    async def serve(self) -> None:
        """Run the requests one at a time, until cancelled. One task owns the connection, as a backend requires."""
        while True:
            request = await self._next_request()
            try:
                async with cast("KeepsMetadata", self.backend).metadata() as metadata:
                    while await self._run(request, metadata):
                        request = await self._next_request()
            except Exception as error:
                logger.debug("the connection to the metadata on %s has failed: %r", self.backend.url, error)
                if not request.result.done():
                    self._fail(request, error)

    async def _next_request(self) -> _Request:
        while (request := await self._requests.get()).result.done():
            continue
        return request

    async def _run(self, request: _Request, metadata: Metadata) -> bool:
        """Run a request, and return whether the connection may be used again."""
        try:
            async with asyncio.timeout(REQUEST_TIMEOUT_SECONDS):
                result = await request.operation(metadata)
        except TimeoutError:
            self._fail(request, BrokerUnavailable(self.backend.url, "a request for its metadata has timed out"))
        except Exception as error:
            self._fail(request, error)
        else:
            if not request.result.done():
                request.result.set_result(result)
            return True
        return False

    def _fail(self, request: _Request, error: Exception) -> None:
        """Fail a request. In an outage, the waiting ones fail too, instead of each running into its own timeout."""
        failed = [request]
        while isinstance(error, BrokerUnavailable) and not self._requests.empty():
            failed.append(self._requests.get_nowait())

        for each in failed:
            if not each.result.done():
                each.result.set_result(error)

    # --- polling ---------------------------------------------------------------------------------------------------

    async def poll(self) -> None:
        """Keep the snapshot recent, until cancelled."""
        backoff = RetryDelay(first=0.1, ceiling=1.0)
        while True:
            started = time.monotonic()
            if await self._poll_once():
                backoff.reset()
                await asyncio.sleep(self._poll_seconds())
            else:
                await asyncio.sleep(max(backoff.longer(), min(time.monotonic() - started, POLL_SECONDS)))

    def poll_often(self) -> None:
        """Read more often for a few seconds, because messages wait for a change of the metadata."""
        self._polls_often_until = time.monotonic() + POLL_SECONDS

    def _poll_seconds(self) -> float:
        routes = () if self.snapshot is None else self.snapshot.routes.values()
        if any(entry.value.is_changing for entry in routes):
            return CHANGING_POLL_SECONDS
        return WAITING_POLL_SECONDS if time.monotonic() < self._polls_often_until else POLL_SECONDS

    async def _poll_once(self) -> bool:
        """Read the metadata, and return False if that should be retried soon."""
        if (error := await self.try_refresh()) is None:
            return True
        if isinstance(error, ConfigurationError) and self.role is Role.ONLY:  # `refresh` has reported it
            return True

        if self.role is not Role.ONLY:
            self._failure_log.warning("waiting for %s: %s", self.backend.url, summarize_error(error))
            return False

        had_responded = self._has_responded
        self._has_responded = await self._responds()
        if had_responded and self._has_responded:  # before and after this read, so no outage explains its failure
            self._fail_open(error)
            self._notify_observers()
        else:
            self._fail_open_until = -math.inf
        return False

    async def try_refresh(self) -> Exception | None:
        """Like `refresh`, but return the error."""
        try:
            await self.refresh()
        except Exception as error:  # publishers report it if it stops them
            logger.debug("cannot read the metadata on %s: %r", self.backend.url, error)
            return error
        return None

    async def _responds(self) -> bool:
        try:
            async with self.backend.storage():
                return True
        except Exception as error:
            logger.debug("probing %s failed: %r", self.backend.url, error)
            return False

    def _fail_open(self, error: Exception) -> None:
        """Let an application that is not migrating publish to a broker of which only the metadata is unavailable."""
        if self.role is not Role.ONLY or isinstance(error, WrongEnvironment):
            return

        self._fail_open_until = time.monotonic() + 4 * LONG_LEASE_SECONDS
        if not self._has_warned:
            self._has_warned = True
            logger.warning(UNREADABLE, self.backend.url, summarize_error(error))
