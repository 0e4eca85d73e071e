"""After a rejection, each command that resends holds back the rest of that key, and counts what was in flight."""

from __future__ import annotations

from datetime import timedelta
from pathlib import Path

import pytest

from reliamq.publishing import ConfirmingPublisher
from reliamq.spi import Confirmation, Message, Rejected
from tests.core.history.reconciling import Order, Service
from tests.integrations.cli.grouping import handled, reliamq

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("_unhurried_history"), pytest.mark.full]


@pytest.mark.parametrize(
    ("command", "report"),
    [
        ("groups backfill billing --from-outbox", "1 messages sent"),
        ("outbox replay", "1 replayed"),
        ("reconcile --repair", "the repair has stopped"),
    ],
)
async def test_a_second_run_sends_the_rest_in_order(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: str, report: str
) -> None:
    shop = Service(tmp_path).handle("billing")
    await shop.send(["in flight"], Order(account="other"))
    await shop.send(["rejected", "later"])
    shop.lose("in flight", "rejected", "later")
    line = f"{command} --since 1h --yes"
    publish = ConfirmingPublisher.publish

    async def reject_one(publisher: ConfirmingPublisher, message: Message, *, deadline: timedelta) -> Confirmation:
        if message.id == "rejected":
            raise Rejected(message.topic, message.id, "a failure")
        return await publish(publisher, message, deadline=deadline)

    with monkeypatch.context() as patch:
        patch.setattr(ConfirmingPublisher, "publish", reject_one)
        result = await reliamq(shop, line, code=None)

    assert result.exit_code
    assert report in result.output
    await shop.work()
    assert handled(shop) == ["in flight"]

    await reliamq(shop, line)
    await shop.work()
    assert handled(shop) == ["in flight", "rejected", "later"]
