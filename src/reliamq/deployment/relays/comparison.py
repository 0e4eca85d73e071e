"""Compares the brokers of this process with those of the database's relays."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from math import inf

from reliamq.brokers import brokers_of
from reliamq.brokers.composite import members_of
from reliamq.deployment.registry.snapshot import read_snapshot
from reliamq.deployment.relays.rules import Conflict, find_conflicts, is_valid
from reliamq.deployment.relays.storage import read_relays
from reliamq.extensions import AppContext
from reliamq.group_catalog.observation import identify
from reliamq.parts._finding_codes import with_code
from reliamq.runtime.errors import summarize_error
from reliamq.runtime.waits import Reason
from reliamq.settings import masked
from reliamq.settings.brokers import DEFAULT_BROKER
from reliamq.spi import Backend, Finding, KeepsMetadata, ReliamqError, Severity
from reliamq.stores import Databases
from reliamq.stores.progress_table.relays import RelayRecord, StoredRelay

__all__ = ["BROKER_TIMEOUT_SECONDS", "Comparison"]

logger = logging.getLogger("reliamq.deployment")

BROKER_TIMEOUT_SECONDS = 3.0


class Comparison:
    """This process's side of the comparison. If a broker does not respond, its last response is used.

    Attributes:
        is_production: Whether the process has the production profile.
    """

    def __init__(self, app: AppContext) -> None:
        self._settings = app.get_settings()
        self.is_production = self._settings.profile == "production"

        brokers = brokers_of(app.get_backend()).split(app.get_specs())
        self._brokers = {name or DEFAULT_BROKER: members_of(backend) for name, (backend, _) in brokers.items()}
        self._members = [member for members in self._brokers.values() for member in members]
        self._identities: dict[str, str] = {}
        self._unreachable: set[str] = set()
        self._partners: set[str] = set()

    def record(self, started_at: float = inf) -> RelayRecord:
        brokers = {
            name: {masked(member.url): self._identities.get(member.url, "") for member in members}
            for name, members in self._brokers.items()
        }
        is_networked = any(member.capabilities.networked for member in self._members)
        keep = self._settings.outbox.keep.total_seconds()
        unreachable = tuple(sorted(map(masked, self._unreachable)))
        return RelayRecord(keep, brokers, is_networked, started_at, unreachable=unreachable)

    async def identify_brokers(self, seconds: float = BROKER_TIMEOUT_SECONDS) -> None:
        await asyncio.gather(*(self._identify(member, seconds) for member in self._members))

    async def conflicts_with(self, others: Sequence[StoredRelay]) -> Sequence[Conflict]:
        """Return the relays with unrelated brokers. Call `identify_brokers` first."""
        conflicts = find_conflicts(self.record(), others, is_production=self.is_production)
        if conflicts:
            await asyncio.gather(*map(self._read_partners, self._members))
        return [conflict for conflict in conflicts if conflict.identity not in self._partners]

    async def read_conflicts(self, databases: Databases) -> Sequence[Conflict]:
        """Return the relays with unrelated brokers at other URLs. This contacts a broker only if URLs differ."""
        others = [relay for relay in await read_relays(databases) if is_valid(relay)]
        if not find_conflicts(self.record(), others, is_production=self.is_production):
            return []

        await self.identify_brokers()
        return [conflict for conflict in await self.conflicts_with(others) if not conflict.has_same_url]

    def describe(self, conflict: Conflict) -> Finding:
        problem = "its database belongs to another environment"
        fix = "Set RELIAMQ_DATABASE to the database of this process's own environment"
        if self.is_production:
            problem = "its other relays use another broker"
            fix = (
                "To change the broker, set previous_broker to the old one; if that is drained or gone for good, stop "
                "its relays and run 'reliamq forget-broker MODULE:APP'. If this is another environment's database, "
                "correct RELIAMQ_DATABASE"
            )

        broker = f"another server at {conflict.url}" if conflict.has_same_url else conflict.url
        finding = Finding(
            Severity.RISKS,
            "the outbox",
            "its database",
            "another environment's",
            "this process's own",
            f"Its production relays send to {broker}. Their consumers would never receive the messages that this "
            "process sends, so it leaves the outbox alone.",
            fix,
            problem=problem,
        )
        return with_code(finding, Reason.UNRELATED_BROKER)

    async def _identify(self, member: Backend, seconds: float) -> None:
        try:
            async with asyncio.timeout(seconds):
                self._identities[member.url] = await identify(member)
        except (ReliamqError, OSError) as error:  # the publishers and the consumers report the outage
            logger.debug("cannot read the identity of %s: %s", masked(member.url), summarize_error(error))
            self._unreachable.add(member.url)
        else:
            self._unreachable.discard(member.url)

    async def _read_partners(self, member: Backend) -> None:
        """Find the brokers that topics have moved from or to. Between those, the routes decide which relay sends."""
        if not isinstance(member, KeepsMetadata):
            return

        try:
            async with asyncio.timeout(BROKER_TIMEOUT_SECONDS):
                snapshot = await read_snapshot(member)
        except (ReliamqError, OSError) as error:  # the relay waits meanwhile
            logger.debug("cannot read the routes of %s: %s", masked(member.url), summarize_error(error))
            return

        for route in filter(None, map(snapshot.route_of, snapshot.routes)):
            self._partners.update(filter(None, (route.successor, *route.drained)))
