"""Tests that a backend reports consumer lag (S4). They are skipped if the backend does not report status."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from time import monotonic

import anyio
import pytest

from reliamq.spi import Ack, DeadLetterRecord, GroupStatus, Retry, StatusReader, TellsJoined, TellsStatus
from reliamq.testing.harness import PATIENCE, Stage, bodies, promise

LONG = timedelta(minutes=10)


@dataclass
class _StatusPoller:
    """Polls one reader for the status of the test's group."""

    stage: Stage
    reader: StatusReader

    async def now(self) -> GroupStatus:
        (status,) = await self.reader.read([self.stage.spec("g")])
        return status

    async def until(self, **numbers: int | None) -> GroupStatus:
        """Poll until the status has these values, because a broker's figures may be delayed. Fail on a timeout."""
        deadline = monotonic() + PATIENCE.total_seconds()
        while True:
            status = await self.now()
            if all(_is_unchecked(status, name) or getattr(status, name) == number for name, number in numbers.items()):
                return status
            assert monotonic() < deadline, f"{status} does not match {numbers}"
            await anyio.sleep(0.1)


def _is_unchecked(status: GroupStatus, name: str) -> bool:
    """Return whether the backend makes no exact claim about a field."""
    if name == "dead_letters" and status.dead_letters is None:
        return True
    return name != "unfinished" and name in status.estimates


def _check_age(status: GroupStatus, published_at: float) -> None:
    if not _is_unchecked(status, "oldest_seconds"):
        assert 0.2 < (status.oldest_seconds or 0) < monotonic() - published_at + 0.1


@asynccontextmanager
async def _open_poller(stage: Stage) -> AsyncIterator[_StatusPoller]:
    backend = stage.make_backend()
    if not isinstance(backend, TellsStatus):
        pytest.skip(f"{backend.name} does not report the status of its groups")
    async with backend.status() as reader:
        yield _StatusPoller(stage, reader)


@promise("S4")
async def test_the_status_counts_what_a_group_has_not_finished_and_takes_nothing(stage: Stage) -> None:
    async with _open_poller(stage) as poller:
        assert await poller.reader.read([stage.spec("g")]) == []
        await stage.declare()
        empty = await poller.now()
        assert (empty.topic, empty.group, empty.unfinished, empty.oldest_seconds) == (stage.topic, "g", 0, None)
        assert [status.group for status in await poller.reader.read([stage.spec("g", "undeclared")])] == ["g"]

        began = monotonic()
        await stage.publish(*stage.numbered(5, key=b"key"))
        assert (await poller.until(unfinished=5)).members == ()
        await anyio.sleep(0.3)
        _check_age(await poller.now(), began)

        async with stage.member() as member:
            taken = await member.take(5)
            assert (bodies(taken)[0], taken[0].attempt, taken[0].redelivered) == (b"0", 1, False)
            await member.settle(*map(Ack, taken[:2]))
            held = await poller.until(unfinished=3, retrying=0)
            _check_age(held, began)
            await member.settle(*map(Ack, taken[2:]))
            await poller.until(unfinished=0, oldest_seconds=None)


@promise("S4")
async def test_the_status_counts_retries_and_dead_letters_and_names_members(stage: Stage) -> None:
    messages = [stage.message(key=key) for key in (b"waits", b"runs", b"dies", b"delayed")]
    async with _open_poller(stage) as poller, stage.member_for(*messages) as member:
        taken = {delivery.message.key: delivery for delivery in await member.take(4)}
        dead = DeadLetterRecord(messages[2], "g", "handler", "no", "", 1, datetime.now(UTC), "")
        async with stage.backend.dead_letters() as dead_letters:
            await dead_letters.add([dead], deadline=monotonic() + PATIENCE.total_seconds())
            await member.settle(Retry(taken[b"waits"], LONG), Ack(taken[b"dies"]))
            status = await poller.until(unfinished=3, retrying=1, dead_letters=1)
            await dead_letters.remove([dead])
            await poller.until(dead_letters=0)

        if status.members or not _is_unchecked(status, "members"):
            (only,) = status.members
            assert only.shares == tuple(range(len(only.shares)))
        assert not isinstance(member.subscription, TellsJoined) or member.subscription.joined

        await member.settle(Retry(taken[b"delayed"], LONG, keep_order=False))
        if "retrying" not in (await poller.now()).estimates:
            await poller.until(unfinished=3, retrying=2)
