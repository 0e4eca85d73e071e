"""Processes with different declarations, side by side on each broker."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from tests.core.deployment.declarations.support import Cleaner, Order, Refund, Version, events
from tests.support.broker_app import Broker, make_app
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.full]


async def test_a_widened_handler_gets_every_message_in_order(broker: Broker, tmp_path: Path, topic: str) -> None:
    handled: list[Any] = []
    old = Version(make_app(broker, tmp_path), Order, handled, topic=topic)
    new = Version(make_app(broker, tmp_path), Order | Refund, handled, topic=topic)

    async with old.working(), new.working():
        await new.publish([*events(Refund), *events(Order)])
        await eventually(lambda: all(order in handled for order in events(Order)))
        await eventually(lambda: old.is_ready)

    assert len(handled) == 40
    for number in range(20):
        assert [type(event) for event in handled if event.number == number] == [Refund, Order]


async def test_two_services_each_run_their_schedule_of_the_same_name(broker: Broker, tmp_path: Path) -> None:
    def create(name: str) -> Cleaner:
        app = make_app(broker, tmp_path)
        app.settings = app.settings.model_copy(update={"database": f"sqlite:///{tmp_path}/{name}.db"})
        return Cleaner(app)

    shop = create("shop")
    billing = create("billing")

    async with shop.working(), billing.working():
        await shop.wait_for_runs()
        await billing.wait_for_runs()
