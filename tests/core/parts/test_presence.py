"""What a member is told that cannot join its group."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator
from itertools import chain, repeat

import anyio
import pytest

from reliamq.parts.presence import Presence
from reliamq.spi import BrokerUnavailable, NotPermitted

pytestmark = pytest.mark.anyio

REFUSED = NotPermitted("broker://b", "Read on group 'g'", "grant it")


class Member(Presence):
    """Has a share in each join that raises nothing.  The last one is repeated."""

    def __init__(self, *joins: Exception | None) -> None:
        super().__init__("group 'g'", logging.getLogger("tests"), (OSError,), rejoin_seconds=0.001)
        self._joins: Iterator[Exception | None] = chain(joins, repeat(joins[-1]))

    async def join(self) -> None:
        error = next(self._joins)
        if error is not None:
            raise error
        self.had_share = True

    def handed(self) -> int:
        return 0

    def unavailable(self, what: str, error: BaseException) -> BrokerUnavailable:
        return BrokerUnavailable("broker://b", f"{what}: {error}")


async def told(member: Member) -> Exception:
    """The first error that somebody who receives gets."""
    staying = asyncio.create_task(member.stay())
    try:
        with anyio.fail_after(5):
            while True:
                with member.asking():
                    await anyio.sleep(0.001)
                try:
                    member.check()
                except Exception as error:
                    return error
    finally:
        staying.cancel()


async def test_a_right_that_is_missing_at_the_start_is_not_waited_for() -> None:
    assert await told(Member(REFUSED, REFUSED)) is REFUSED


async def test_a_right_that_a_working_member_loses_is_waited_for() -> None:
    error = await told(Member(None, REFUSED))

    assert isinstance(error, BrokerUnavailable)
    assert "Read on group 'g'" in str(error)


async def test_an_outage_at_the_start_is_waited_for() -> None:
    assert isinstance(await told(Member(OSError("away"))), BrokerUnavailable)
