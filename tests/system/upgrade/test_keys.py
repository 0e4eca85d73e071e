"""Version 0.4 registers samples of its keys, and today's version their fields."""

import sys
from functools import partial

import anyio
import pytest

from reliamq import outbox
from tests.support.outbox import running
from tests.support.waiting import eventually
from tests.system.upgrade.keys import Order, create_app, key_findings
from tests.system.upgrade.released import RELEASES, environment

pytestmark = [pytest.mark.anyio, pytest.mark.full("upgrade")]


async def test_only_real_differences_are_reported_beside_0_4(tmp_path):
    same = create_app(tmp_path, "same", lambda order: order.account)
    changed = create_app(tmp_path, "changed", lambda order: order.number)
    unkeyed = create_app(tmp_path, "unkeyed", None)
    command = [sys.executable, "-m", "tests.system.upgrade.keys", str(tmp_path)]
    await changed.create_tables()

    async def has_seen(services):
        return (await key_findings(changed)).count("differs in service") == services

    async with await anyio.open_process(command, env=environment(RELEASES[4]), stderr=None) as old:
        await old.stdin.send(b"\n")
        await old.stdout.receive()
        await eventually(partial(has_seen, 1))

        async with same, running(same.run_worker):
            await same.topics["orders"].publish(Order(number=1, account="ada"))
            await eventually(partial(has_seen, 2))

            await old.stdin.send(b"\n")
            assert await old.stdout.receive() == b"\n"
            assert not await key_findings(same)

        async with unkeyed, running(unkeyed.run_relay):
            async with unkeyed.transaction() as session:
                outbox.add(session, unkeyed.topics["orders"], Order(number=2, account="ada"))

            await eventually(partial(key_findings, unkeyed))
            assert "publishes it without key=" in await key_findings(same)
