"""The bridge that tests kill. The test chooses the names of its topics."""

from __future__ import annotations

import os

from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import Reliamq, Topic, outbox
from reliamq.settings import Settings
from tests.support.broker_app import Order


def with_topics(name: str, settings: Settings | None = None) -> tuple[Reliamq, Topic[Order], Topic[Order]]:
    app = Reliamq(settings)
    old = app.topic(f"{name}-old", Order, key=lambda order: order.account, groups=["bridge"], broker="legacy")
    return (
        app,
        old,
        app.topic(f"{name}-new", Order, key=lambda order: order.account, groups=["shipping"], broker="events"),
    )


def bridge(name: str) -> Reliamq:
    app, old, new = with_topics(name)

    @app.handler(old, group="bridge", effects="transaction")
    async def forward(order: Order, session: AsyncSession) -> None:
        outbox.add(session, new, order)

    return app


app = bridge(os.environ["BRIDGE_TOPIC"]) if "BRIDGE_TOPIC" in os.environ else None
