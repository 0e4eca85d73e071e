"""Rollbacks that run on the embedded broker and on every other one. The operator only follows the printed advice."""

from __future__ import annotations

import re
from collections.abc import Callable

import pytest

from reliamq import ConfigurationError
from tests.core.history.reconciling import Order, Service
from tests.integrations.cli.grouping import handled, reliamq
from tests.support.waiting import eventually

Release = Callable[[str], Service]
"""Returns a new application with a handler in this group."""


def command_in(text: object) -> str:
    (command,) = set(re.findall(r"`reliamq (.*?)`", str(text)))
    return command.replace(" MODULE:APP", "")


async def follow(service: Service, advice: object) -> None:
    """Run a command until it succeeds. A stopped worker may count as a consumer for some seconds."""
    outputs = []

    async def has_succeeded() -> bool:
        result = await reliamq(service, f"{command_in(advice)} --yes", code=None)
        outputs.append(result.output)
        return result.exit_code == 0

    await eventually(has_succeeded, 120, describe=lambda: outputs[-1])


async def advice_of(service: Service) -> str:
    """Wait until a worker is not ready and names a command."""
    return await eventually(lambda: "".join(reason for reason in service.app.health().not_ready if "`" in reason))


async def publish(service: Service, *ids: str) -> None:
    for message_id in ids:
        await service.orders.publish(Order(), id=message_id)


async def rename(release: Release) -> None:
    """Handle 1 as `old` and 2 as `new`, and leave 3 pending."""
    old = release("old")
    async with old.app:
        await publish(old, "1")
        await old.work()

    new = release("new")
    await follow(new, "`reliamq groups rename old new`")
    async with new.app:
        await publish(new, "2")
        await new.work()
        await publish(new, "3")
    assert (handled(old), handled(new)) == (["1"], ["2"])


async def roll_back_a_rename(release: Release, caplog: pytest.LogCaptureFixture) -> None:
    await rename(release)
    old = release("old")
    await old.start()
    with pytest.raises(ConfigurationError, match="`reliamq groups rename MODULE:APP new old`"):
        await old.app.resume("old", by="ada")

    async with old.running(old.app.run_worker):
        await publish(old, "4")
        advice = await advice_of(old)
        assert [finding.fix in advice for finding in (await old.app.status()).findings] == [True]
        assert handled(old) == []

        await follow(release("old"), advice)
        await publish(old, "5")
        await eventually(lambda: "5" in handled(old) and old.app.health().ready)

    assert handled(old) == ["3", "4", "5"]
    assert "lost data" not in caplog.text


async def roll_back_a_removal(release: Release, caplog: pytest.LogCaptureFixture) -> None:
    before = release("billing").handle("audit")
    await before.send(["1"])
    await before.work()

    after = release("billing")
    await follow(after, "`reliamq groups remove audit`")
    await after.send(["2"])

    old = release("billing").handle("audit")
    operator = release("billing").handle("audit")
    async with old.running(old.app.run_worker):
        advice = await advice_of(old)
        await eventually(lambda: old.effects == [("billing", "2")])

        has_log = old.app.backend.capabilities.keeps_finished
        result = await reliamq(operator, f"{command_in(advice)} --yes", code=0 if has_log else 1)
        if not has_log:
            await follow(operator, result.stderr)
        await publish(old, "3")
        await eventually(lambda: ("audit", "3") in old.effects and old.app.health().ready)

    assert [message_id for group, message_id in old.effects if group == "audit"] == ["2", "3"]
    assert "lost data" not in caplog.text
