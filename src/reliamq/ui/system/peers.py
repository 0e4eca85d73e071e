"""Collects the summaries of other services.

A token goes only to the URL for which it is configured. A service that only a peer lists is therefore read through that
peer, which passes the query on with its own token. The caller names the whole path, so queries cannot loop.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Mapping, Sequence
from contextlib import aclosing
from dataclasses import dataclass, replace

import anyio
from pydantic import TypeAdapter, ValidationError

from reliamq.history.storage.remote.protocol import MAX_HOPS, EvidenceAnswer, SummaryQuery
from reliamq.monitoring.summary import MAX_CHARACTERS, MAX_SERVICES, ServiceSummary
from reliamq.settings import ServiceSettings
from reliamq.settings.services import check_dashboard_url
from reliamq.spi import MissingExtra, ReliamqError
from reliamq.telemetry import otel
from reliamq.ui.background import BackgroundTasks

__all__ = ["Peer", "PeerReader", "request_summary", "summary_answer"]

TIMEOUT_SECONDS = 8.0
REFRESH_SECONDS = 4.0
MAX_AGE_SECONDS = 30.0
"""An older summary is not shown, because it could hide a growing backlog."""
PENDING = "it has not responded yet"
SUMMARY = TypeAdapter(ServiceSummary)

PeerKey = tuple[str, str]
"""The name and the URL with which a service is listed."""


@dataclass(frozen=True, slots=True)
class Peer:
    """An entry in the setting `services`, here or in another service.

    Attributes:
        url: Its validated URL, or empty.
        summary: Its last summary. With an `error`, the figures in it are out of date.
        error: Why it cannot be read now, or empty.
        read_at: When the last attempt ended, on the monotonic clock.
    """

    name: str
    url: str
    summary: ServiceSummary | None = None
    error: str = PENDING
    read_at: float = -math.inf


def summary_answer(summary: ServiceSummary) -> EvidenceAnswer:
    """Return the answer to a query for this service's own summary."""
    return EvidenceAnswer("summary", (), summary=SUMMARY.dump_python(summary, mode="json"))


async def request_summary(services: Mapping[str, ServiceSettings], path: Sequence[str]) -> EvidenceAnswer:
    """Ask the first service of a path for the summary of the last. A failure is returned as `summary_error`."""
    name, *rest = path
    if name not in services or not services[name].url:
        return _failure(f"services.{name}.url is not set")

    try:
        from reliamq.history.storage.remote.client import ServiceClient, UnknownQuery
    except MissingExtra as error:  # a dashboard without peers needs no httpx
        return _failure(str(error))

    try:
        async with aclosing(ServiceClient(name, services[name])) as client:
            with otel.quiet(), anyio.move_on_after(TIMEOUT_SECONDS):
                answer = await client.ask(None, SummaryQuery("summary", rest))
                return EvidenceAnswer("summary", (), summary=answer.summary, summary_error=answer.summary_error)
    except UnknownQuery:
        return _failure("its dashboard runs reliamq 0.3, which reports no status; upgrade it")
    except ReliamqError as error:
        return _failure(str(error))
    return _failure(f"no answer within {TIMEOUT_SECONDS:g} s")


def _failure(reason: str) -> EvidenceAnswer:
    return EvidenceAnswer("summary", (), summary_error=reason)


class PeerReader:
    """Reads all peers concurrently in the background, but only while their summaries are requested."""

    def __init__(self, services: Mapping[str, ServiceSettings], own_name: str, background: BackgroundTasks) -> None:
        self._services = services
        self._own_name = own_name
        self._background = background
        self._peers: dict[PeerKey, Peer] = {}
        self._round: asyncio.Task[None] | None = None
        self._started_at = -math.inf

    async def read(self, wait_seconds: float) -> list[Peer]:
        """Return the peers, nearest first. Wait for a refresh only until it has run for `wait_seconds`."""
        if self._round is None or (self._round.done() and time.monotonic() >= self._started_at + REFRESH_SECONDS):
            self._started_at = time.monotonic()
            self._round = self._background.start(self._refresh())
        await asyncio.wait([self._round], timeout=max(0.0, self._started_at + wait_seconds - time.monotonic()))

        oldest = time.monotonic() - MAX_AGE_SECONDS
        return [peer if peer.read_at > oldest else replace(peer, error=PENDING) for peer in self._known().values()]

    async def _refresh(self) -> None:
        requested: set[PeerKey] = set()

        def visit(keys: Sequence[PeerKey], path: Sequence[str]) -> None:
            for key in keys:
                if key not in requested and len(requested) < MAX_SERVICES and len(path) <= MAX_HOPS:
                    requested.add(key)
                    tasks.start_soon(read_and_follow, key, [*path, key[0]])

        async def read_and_follow(key: PeerKey, path: Sequence[str]) -> None:
            peer = await self._read_one(self._peer(key), path)
            self._peers[key] = replace(peer, read_at=time.monotonic())
            if not peer.error:
                visit(self._listed_by(peer), path)

        async with anyio.create_task_group() as tasks:
            visit(self._listed_here(), [])

        self._peers = self._known()
        error = "the service that lists it cannot be read, or is too far away; add it to the setting services here"
        if len(requested) >= MAX_SERVICES:
            error = f"only {MAX_SERVICES} services are read, and there may be more"
        for key in self._peers.keys() - requested:
            self._peers[key] = replace(self._peers[key], error=error, read_at=time.monotonic())

    async def _read_one(self, peer: Peer, path: Sequence[str]) -> Peer:
        answer = await request_summary(self._services, path)
        if answer.summary_error:
            where = f" (it is listed in {path[-2]})" if len(path) > 1 else ""
            return replace(peer, error=answer.summary_error[:MAX_CHARACTERS] + where)

        try:
            return replace(peer, summary=SUMMARY.validate_python(answer.summary), error="")
        except ValidationError:  # the error would quote the response
            return replace(peer, error="its response is not a valid status; check its URL")

    def _known(self) -> dict[PeerKey, Peer]:
        """Follow the last known lists, so that the services behind an unreachable peer stay on the page."""
        keys = self._listed_here()
        for key in keys:
            keys += [other for other in self._listed_by(self._peer(key)) if other not in keys]
            del keys[MAX_SERVICES + 1 :]
        return {key: self._peer(key) for key in keys}

    def _peer(self, key: PeerKey) -> Peer:
        return self._peers.get(key) or Peer(*key)

    def _listed_here(self) -> list[PeerKey]:
        return [(name, service.url.rstrip("/")) for name, service in self._services.items()]

    def _listed_by(self, peer: Peer) -> list[PeerKey]:
        listed = [] if peer.summary is None else peer.summary.peers[: MAX_SERVICES + 1]
        return [(name, _validated(url)) for name, url in listed if name != self._own_name]


def _validated(url: str) -> str:
    """Return a peer's URL for another service if it is safe as a link, or else nothing."""
    try:
        return check_dashboard_url(url).rstrip("/")
    except ValueError:
        return ""
