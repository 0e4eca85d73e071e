"""Decides which of the consumers on one pair of connections send a heartbeat, so that few have to.

These consumers are one *sender*. Each heartbeat lists the *tokens* of all of them, so another sender needs one
heartbeat a second in any group that both share. The groups take turns. A consumer sends every heartbeat itself while
its group has a member of version 0.3 or older, which ignores the list.

A late heartbeat must not make all groups send theirs, or an overloaded broker would never recover.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import Collection
from math import inf
from typing import Protocol

from reliamq.runtime.ticks import aligned

__all__ = ["HEARTBEAT_SECONDS", "Heartbeats"]

HEARTBEAT_SECONDS = 1.0
FORGET_SECONDS = 600.0


class Participant(Protocol):
    """One consumer; see `reliamq_rabbitmq.consuming.member_list.MemberList`."""

    token: str
    announced_at: float

    @property
    def interval(self) -> float: ...

    @property
    def senders(self) -> Collection[str]: ...

    def needs_own_heartbeat(self, now: float) -> bool: ...

    def request_heartbeat(self) -> None: ...

    def ask_for_members(self) -> None: ...

    def check_members(self, now: float) -> None: ...


class Heartbeats:
    """Schedules the heartbeats of one sender, and records those of the others.

    Attributes:
        sender: A random id.
        participants: The consumers that are in their groups.
        seen_at: When each token was last listed, on the monotonic clock.
        echoed_at: When one of this sender's heartbeats last came back.
    """

    def __init__(self) -> None:
        self.sender = secrets.token_hex(8)
        self.participants: set[Participant] = set()
        self.seen_at: dict[str, float] = {}
        self.echoed_at = -inf
        self._heard_at: dict[str, float] = {}  # by sender
        self._reached_at: dict[str, float] = {}  # by sender, including this one

    def record(self, sender: str, tokens: Collection[str], timeout: float) -> None:
        """Record a heartbeat of a sender, whose consumers expire after `timeout` seconds without one."""
        now = time.monotonic()
        if now - self._heard_at.get(sender, now) > timeout:  # it would be slow to reappear in all its groups
            for participant in self.participants:
                if sender not in participant.senders:
                    participant.ask_for_members()

        self._heard_at[sender] = now
        self.seen_at.update(dict.fromkeys(tokens, now))

    async def run(self) -> None:
        """Request heartbeats until cancelled."""
        while True:
            await asyncio.sleep(aligned(HEARTBEAT_SECONDS))
            now = time.monotonic()
            self._request_due(now)

            for times in (self.seen_at, self._heard_at, self._reached_at):
                for key in [key for key, last in times.items() if last < now - FORGET_SECONDS]:
                    del times[key]

    def _request_due(self, now: float) -> None:
        for participant in sorted(self.participants, key=lambda participant: participant.announced_at):
            participant.check_members(now)
            before = now - (participant.interval - HEARTBEAT_SECONDS)
            senders = participant.senders
            if participant.needs_own_heartbeat(now):
                if participant.announced_at < before:  # it may reach no sender, so others still take their turns
                    participant.request_heartbeat()
            elif any(self._reached_at.get(sender, -inf) < before for sender in senders):
                participant.request_heartbeat()
                self._reached_at.update(dict.fromkeys(senders, now))
