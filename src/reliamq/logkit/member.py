"""Keeps a member in its group, and divides the shares among the members.

One note lists the members of a group, each with its shares and the time until which it counts as alive.  Every member
rewrites its own entry regularly.  It takes free shares up to its part of them, and hands over those beyond its part.
"""

import asyncio
import logging
import os
import random
import socket
import time
import uuid
from collections.abc import Awaitable, Callable
from typing import Any

from reliamq.logkit.catalog import declared, trim
from reliamq.logkit.codec import name_of, pack, place_of, values_in
from reliamq.logkit.contract import BEYOND, Log, Note
from reliamq.logkit.ownership import Ownership
from reliamq.logkit.settings import LogSettings
from reliamq.parts.closing import CLOSE_SECONDS
from reliamq.parts.presence import Presence
from reliamq.runtime.tasks import background_tasks, end_tasks, run_shielded
from reliamq.spi import BrokerUnavailable, ConfigurationError

logger = logging.getLogger("reliamq.logkit")
BEATS, QUICK_SECONDS = 10, 0.05
"""A member renews its entry this often within its timeout.  While shares change hands, it looks more often."""
SURE = 0.7
"""For this part of its timeout after a renewal, a member is sure that no other member takes its shares."""
WAIT_SECONDS, ROUND_SECONDS = 2.0, 12.0
"""A share that is to be handed over waits WAIT_SECONDS for its handlers, and tries again every ROUND_SECONDS."""
Members = dict[str, dict[str, Any]]


def members_in(note: Note, now: float) -> Members:
    """Return the members that are alive, in the order in which they joined, each with `until` and `shares`."""
    return {name: one for name, one in values_in(note)["members"].items() if one["until"] > now}


class Member(Presence):
    """Keeps one member in its group.  url: the broker's URL, for errors.  redeclare: repairs a wiped broker."""

    def __init__(
        self,
        log: Log,
        url: str,
        topic: str,
        group: str,
        settings: LogSettings,
        redeclare: Callable[[], Awaitable[None]],
    ) -> None:
        super().__init__(f"group '{group}' on '{topic}'", logger, ())
        self._log, self._url, self._topic, self._settings = log, url, topic, settings
        self._name = f"{socket.gethostname()}-{os.getpid()}-{uuid.uuid4().hex[:8]}"
        self._place = place_of("group", topic, group)
        self.ownership = Ownership(log, topic, group, self, redeclare)
        self._redeclare = redeclare
        self._share_count = 0
        self._confirmed_until = 0.0
        self._clock, self._renewed_at, self._surplus_since = 0.0, -float("inf"), 0.0

    @property
    def is_sure(self) -> bool:
        """True while no other member can have taken this member's shares (C3)."""
        return time.monotonic() - self._renewed_at < self._settings.member_timeout_seconds * SURE

    def handed(self) -> int:
        return sum(share.handed for share in self.ownership.shares.values())

    def unavailable(self, what: str, error: BaseException) -> BrokerUnavailable:
        return BrokerUnavailable(self._url, f"{what}: {str(error).removeprefix(f'{self._url}: ')}")

    async def join(self) -> None:
        await self._read_declaration()
        await self._set_clock()
        try:
            async with background_tasks(self._trim_for_ever()):
                while not self.is_idle():  # noqa: ASYNC110  # each turn asks the broker
                    await asyncio.sleep(await self._beat())
        finally:
            await run_shielded(self._leave())

    async def _read_declaration(self) -> None:
        await self._redeclare()
        if (known := await declared(self._log, self._topic)) is None:
            raise BrokerUnavailable(self._url, f"topic '{self._topic}' is not declared")
        self._share_count = known.shares

    async def _set_clock(self) -> None:
        """Learn the broker's time, so that the clocks of the workers need not agree."""
        asked_at, extent = time.monotonic(), await self._log.measure(name_of(self._topic), 0, BEYOND)
        if not self._clock or time.monotonic() - asked_at < 1:  # a slow answer would put this clock back
            self._clock = extent.now - time.monotonic()

    async def _beat(self) -> float:
        """Look at the group once, and return the seconds until the next time."""
        try:
            if not await self._share_out():
                return QUICK_SECONDS * random.uniform(1, 3)  # noqa: S311  # spreads load, no secret
        except (BrokerUnavailable, ConfigurationError) as error:  # handlers may be running, so the shares are kept
            self.joined = self.is_sure
            self.fail(self.label, error)
        return self._settings.member_timeout_seconds / BEATS

    async def _share_out(self) -> bool:
        """Renew this member's entry, and take or hand over shares.  Return whether it has exactly its part now."""
        began, timeout, shares = time.monotonic(), self._settings.member_timeout_seconds, self.ownership.shares
        if not (notes := await self._log.notes(self._place, 1)):
            self.ownership.drop(list(shares.values()))
            await self._read_declaration()
            raise BrokerUnavailable(self._url, "the group is not declared")

        entry = values_in(notes[0])["members"].get(self._name, {})
        if entry.get("until", self._confirmed_until) < self._confirmed_until:
            self.ownership.report_loss(
                "the group's stored state is older than its last write", entry["until"] - timeout
            )
            self.ownership.drop(list(shares.values()))

        if not entry and self._confirmed_until:  # the topic may have been declared again, with other partitions
            await self._read_declaration()

        count = self._share_count
        listed = entry.get("shares")
        self.ownership.drop([share for share in shares.values() if share.number not in (listed or ())])
        members = {**members_in(notes[0], began + self._clock), self._name: {"shares": list(shares)}}
        part = count // len(members) + (list(members).index(self._name) < count % len(members))
        free = set(range(count)).difference(*(one["shares"] for one in members.values()))
        mine = sorted([*shares, *sorted(free)[: max(0, part - len(shares))]])
        if mine != listed or began - self._renewed_at > timeout / BEATS / 2:
            members[self._name] = {"until": began + self._clock + timeout, "shares": mine}
            if not all(await self._log.write([Note(self._place, pack({"members": members}), notes[0].revision)])):
                return False
            self._renewed_at, self.joined = began, True
            self._confirmed_until = members[self._name]["until"]
        if new := set(mine) - shares.keys():
            await self.ownership.take(new, self._clock)
            self.had_share = True
        await self._retire(len(shares) - part)
        await self.ownership.store(list(shares.values()))
        return len(mine) == len(shares) == part

    async def _retire(self, surplus: int) -> None:
        """Let `surplus` shares deliver nothing more, and hand each over as soon as it has no deliveries left."""
        now = time.monotonic()
        self._surplus_since = (self._surplus_since or now) if surplus > 0 else 0.0
        waits = (now - self._surplus_since) % ROUND_SECONDS < WAIT_SECONDS
        shares = sorted(self.ownership.shares.values(), key=lambda share: (share.handed > 0, not share.retiring))
        for index, share in enumerate(shares):
            share.retiring = index < surplus and (waits or not share.handed)
        await self.ownership.hand_over([share for share in shares if share.retiring and not share.handed])
        self.changed.set()

    async def _leave(self) -> None:
        """Hand all shares over and leave the group, so that nobody has to wait for this member's timeout (C8)."""
        shares = list(self.ownership.shares.values())
        try:
            async with asyncio.timeout(CLOSE_SECONDS):
                if self.stopping or not self.handed():
                    await self.ownership.hand_over(shares)
                    await self._sign_out()
        except (BrokerUnavailable, ConfigurationError, TimeoutError) as error:
            logger.warning("%s: others get its shares only after its timeout: %r", self.label, error)
        finally:
            self.ownership.drop(shares)
            await end_tasks(list(self.ownership.readers))

    async def _sign_out(self) -> None:
        while notes := await self._log.notes(self._place, 1):
            members = {name: one for name, one in members_in(notes[0], 0).items() if name != self._name}
            if all(await self._log.write([Note(self._place, pack({"members": members}), notes[0].revision)])):
                return

    async def _trim_for_ever(self) -> None:
        while True:
            await asyncio.sleep(self._settings.trim_interval_seconds)
            try:
                await self._set_clock()
                await trim(self._log, self._topic, list(self.ownership.shares), time.monotonic() + self._clock)
            except (BrokerUnavailable, ConfigurationError) as error:  # nothing is lost by records that stay
                logger.warning("%s: finished messages cannot be removed now: %s", self.label, error)
