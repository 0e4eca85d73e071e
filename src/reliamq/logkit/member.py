"""Maintains a consumer's group membership, and rebalances the partitions.

One note lists the consumers of a group, each with its partitions and the expiry of its session. Every consumer renews
its own entry with a periodic heartbeat. It acquires unassigned partitions up to its quota, and revokes those above it.
"""

import asyncio
import logging
import os
import socket
import time
import uuid
from collections.abc import Awaitable, Callable
from typing import Any

from reliamq.logkit.balance import Balance, GroupView
from reliamq.logkit.catalog import read_declaration, trim
from reliamq.logkit.codec import encode_name, pack, place_of, unpack_values
from reliamq.logkit.contract import END_OF_LOG, Log, Note
from reliamq.logkit.ownership import Ownership
from reliamq.logkit.settings import LogSettings
from reliamq.logkit.ticker import Ticker
from reliamq.parts._revocation import is_drained, is_revoked, revoke_surplus
from reliamq.parts.closing import CLOSE_SECONDS
from reliamq.parts.presence import Presence
from reliamq.runtime.tasks import background_tasks, end_tasks, run_shielded
from reliamq.spi import BrokerUnavailable, ConfigurationError

logger = logging.getLogger("reliamq.logkit")

HEARTBEATS_PER_TIMEOUT = 10
QUIET_HEARTBEATS = 3
"""A consumer without messages reads the note in every heartbeat, but renews its entry in only one of this many."""
JOINING_HEARTBEATS = 2
"""A new consumer swaps no place for this long, because its worker may still be joining other groups."""
REBALANCE_POLL_SECONDS = 0.05
"""The minimum interval between heartbeats while partitions are being reassigned."""
SAFE_TIMEOUT_FRACTION = 0.7
"""For this fraction of its timeout after a heartbeat, no other consumer can have acquired a consumer's partitions."""

Members = dict[str, dict[str, Any]]


def live_members(note: Note, now: float) -> Members:
    """Return the live consumers in the order that decides their quotas, each with `until` and `shares`."""
    return {name: entry for name, entry in unpack_values(note)["members"].items() if entry["until"] > now}


class Member(Presence):
    """The group membership of one consumer.

    Args:
        log: The broker.
        url: The URL of the broker, for error messages.
        topic: The name of the topic.
        group: The name of the group.
        settings: The session timeout and the trim interval.
        redeclare: Declares the topic and the group again if the broker has lost them.
        ticker: Shared by all consumers of the log.
        balance: Shared by all consumers of the log.
    """

    def __init__(
        self,
        log: Log,
        url: str,
        topic: str,
        group: str,
        settings: LogSettings,
        redeclare: Callable[[], Awaitable[None]],
        ticker: Ticker,
        balance: Balance,
    ) -> None:
        super().__init__(f"group '{group}' on '{topic}'", logger, ())
        self._log = log
        self._url = url
        self._topic = topic
        self._settings = settings
        self._ticker = ticker
        self._balance = balance
        self._interval = settings.member_timeout_seconds / HEARTBEATS_PER_TIMEOUT
        self._name = f"{socket.gethostname()}-{os.getpid()}-{uuid.uuid4().hex[:8]}"
        self._place = place_of("group", topic, group)
        self.ownership = Ownership(log, topic, group, self, redeclare)
        self._redeclare = redeclare
        self._partition_count = 0
        self._confirmed_until = 0.0
        self._clock_offset = 0.0
        self._renewed_at = -float("inf")
        self._may_swap_at = 0.0

    @property
    def is_sure(self) -> bool:
        """Whether no other consumer can have acquired this consumer's partitions (C3)."""
        return time.monotonic() - self._renewed_at < self._settings.member_timeout_seconds * SAFE_TIMEOUT_FRACTION

    def handed(self) -> int:
        return sum(partition.handed for partition in self.ownership.partitions.values())

    def unavailable(self, what: str, error: BaseException) -> BrokerUnavailable:
        return BrokerUnavailable(self._url, f"{what}: {str(error).removeprefix(f'{self._url}: ')}")

    async def join(self) -> None:
        while not await self._prepare():
            await self._ticker.wait(self._interval)
            if self.is_idle():
                return

        try:
            async with background_tasks(self.ownership.commit_changes(), self._trim_periodically()):
                while not self.is_idle():
                    if await self._heartbeat():
                        await self._ticker.wait(self._interval)
                    else:
                        await self._ticker.wait(REBALANCE_POLL_SECONDS, jitter=2 * REBALANCE_POLL_SECONDS)
        finally:
            self._balance.forget(self._place)
            await run_shielded(self._leave())

    async def _prepare(self) -> bool:
        """Return False in an outage. That is retried like a heartbeat, because a backoff would outlast it (C17)."""
        try:
            await self._read_declaration()
            await self._sync_clock()
        except BrokerUnavailable as error:
            self.fail(self.label, error)
            return False
        return True

    async def _read_declaration(self) -> None:
        await self._redeclare()
        if (declaration := await read_declaration(self._log, self._topic)) is None:
            raise BrokerUnavailable(self._url, f"topic '{self._topic}' is not declared")
        self._partition_count = declaration.partitions

    async def _sync_clock(self) -> None:
        """Measure the offset of the broker's clock, so that the workers' clocks need not be synchronized."""
        asked_at = time.monotonic()
        extent = await self._log.measure(encode_name(self._topic), 0, END_OF_LOG)
        if not self._clock_offset or time.monotonic() - asked_at < 1:  # a slow response would set this clock back
            self._clock_offset = extent.now - time.monotonic()

    async def _heartbeat(self) -> bool:
        """Run one heartbeat. Return False if partitions are being reassigned, so that the next must follow soon."""
        try:
            return await self._rebalance()
        except (BrokerUnavailable, ConfigurationError) as error:  # handlers may be running, so the partitions are kept
            self.joined = self.is_sure
            self.fail(self.label, error)
            return True

    async def _rebalance(self) -> bool:
        """Renew this consumer's entry, and acquire or revoke partitions. Return whether it now has its exact quota."""
        began = time.monotonic()
        timeout = self._settings.member_timeout_seconds
        partitions = self.ownership.partitions

        if not (notes := await self._log.notes(self._place, 1)):
            self.ownership.drop(list(partitions.values()))
            await self._read_declaration()
            raise BrokerUnavailable(self._url, "the group is not declared")

        entry = unpack_values(notes[0])["members"].get(self._name, {})
        if entry.get("until", self._confirmed_until) < self._confirmed_until:
            self.ownership.report_loss(
                "the group's stored state is older than its last write", entry["until"] - timeout
            )
            self.ownership.drop(list(partitions.values()))

        if not entry and self._confirmed_until:  # the topic may have been declared again, with other partitions
            await self._read_declaration()

        count = self._partition_count
        listed = entry.get("shares")
        self.ownership.drop([partition for partition in partitions.values() if partition.number not in (listed or ())])

        if not entry:
            self._may_swap_at = began + JOINING_HEARTBEATS * self._interval

        live = live_members(notes[0], began + self._clock_offset)
        live[self._name] = {"shares": list(partitions), "worker": self._balance.worker}
        if self._is_draining:
            live[self._name]["draining"] = True
        members = self._balanced(live, began)
        quota = self._quota(members)
        unassigned = set(range(count)).difference(*(member["shares"] for member in members.values()))
        assigned = sorted([*partitions, *sorted(unassigned)[: max(0, quota - len(partitions))]])

        if assigned != listed or members is not live or self._is_renewal_due(began):
            members[self._name] |= {"until": began + self._clock_offset + timeout, "shares": assigned}
            if not all(await self._log.write([Note(self._place, pack({"members": members}), notes[0].revision)])):
                return False
            if not self.is_sure:  # deliveries have been waiting for this renewal
                self.changed.set()
            self._renewed_at = began
            self.joined = True
            self._confirmed_until = members[self._name]["until"]

        if new := set(assigned) - partitions.keys():
            await self.ownership.take(new, self._clock_offset)
            self.had_share = True

        await self._revoke(len(partitions) - quota)
        self.ownership.maintain()
        return len(assigned) == len(partitions) == quota

    def _quota(self, members: Members) -> int:
        staying = [name for name, entry in members.items() if not entry.get("draining")]
        if self._name not in staying:
            return 0

        each, spares = divmod(self._partition_count, len(staying))
        return each + (staying.index(self._name) < spares)

    def _balanced(self, members: Members, now: float) -> Members:
        """Return the consumers, or a copy in another order if this worker takes over a partition; see `.balance`."""
        self._observe(members)
        if now < self._may_swap_at or (index := self._balance.find_swap(self._place)) is None:
            return members

        names = list(members)
        names[names.index(self._name)] = names[index]
        names[index] = self._name
        swapped = {name: members[name] for name in names}
        self._observe(swapped)  # before the write, because the other groups decide in the meantime
        return swapped

    def _observe(self, members: Members) -> None:
        # Version 0.3 stores no worker, but its names begin with the host and the process id
        workers = tuple(entry.get("worker") or name.rpartition("-")[0] for name, entry in members.items())
        self._balance.observe(self._place, GroupView(self._partition_count, workers))

    def _is_renewal_due(self, now: float) -> bool:
        if not self.joined or self.ownership.written_at > self._renewed_at or self.handed():
            return now - self._renewed_at > self._interval / 2

        period = QUIET_HEARTBEATS * self._interval
        return now // period != self._renewed_at // period  # all quiet consumers renew in the same heartbeat

    async def _revoke(self, surplus: int) -> None:
        """Revoke `surplus` partitions, and release each as soon as it has drained."""
        partitions = self.ownership.partitions.values()
        if surplus <= 0 and not any(map(is_revoked, partitions)):
            return

        revoked = revoke_surplus(partitions, surplus)
        await self.ownership.release([partition for partition in revoked if is_drained(partition)])
        self.changed.set()

    async def _leave(self) -> None:
        """Release all partitions and leave the group, so that other consumers need not wait for the timeout (C8)."""
        partitions = list(self.ownership.partitions.values())
        try:
            async with asyncio.timeout(CLOSE_SECONDS):
                if self.stopping or not self.handed():
                    await self.ownership.release(partitions)
                    await self._remove_entry()
        except (BrokerUnavailable, ConfigurationError, TimeoutError) as error:
            logger.warning("%s: its partitions are reassigned only after its timeout: %r", self.label, error)
        finally:
            self.ownership.drop(partitions)
            await end_tasks(list(self.ownership.readers))

    async def _remove_entry(self) -> None:
        while notes := await self._log.notes(self._place, 1):
            members = {name: entry for name, entry in live_members(notes[0], 0).items() if name != self._name}
            if all(await self._log.write([Note(self._place, pack({"members": members}), notes[0].revision)])):
                return

    async def _trim_periodically(self) -> None:
        while True:
            await self._ticker.wait(self._settings.trim_interval_seconds)
            try:
                await self._sync_clock()
                await trim(
                    self._log, self._topic, list(self.ownership.partitions), time.monotonic() + self._clock_offset
                )
            except (BrokerUnavailable, ConfigurationError) as error:  # untrimmed records do no harm
                logger.warning("%s: finished messages cannot be removed now: %s", self.label, error)
