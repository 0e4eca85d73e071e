"""An application whose handler fails, and retries about an hour later."""

from __future__ import annotations

from datetime import timedelta
from pathlib import Path

from sqlalchemy import func, select

from reliamq import Backoff, Reliamq, Settings, Tenant
from reliamq.stores.history_tables import history_tables
from tests.integrations.ui.conftest import Order
from tests.support.waiting import eventually

HOUR = timedelta(hours=1)


def failing_app(
    folder: Path,
    *,
    error: str = "no stock",
    sensitive: bool = False,
    tenants: list[Tenant] | None = None,
    **settings: object,
) -> Reliamq:
    urls = {"broker": f"embedded:///{folder}/broker.db", "database": f"sqlite:///{folder}/shop.db"}
    app = Reliamq(Settings(**{**urls, "history": {"keep": "1d"}, **settings}), tenants=tenants and (lambda: tenants))
    orders = app.topic("orders", Order, sensitive=sensitive)

    @app.handler(orders, group="billing", effects="repeatable", retry=Backoff(first=HOUR, ceiling=HOUR))
    async def bill(order: Order) -> None:
        raise ValueError(error)

    return app


async def wait_for_failures(app: Reliamq, count: int, tenant: str | None = None) -> None:
    """Wait until the history has this many events."""

    async def are_recorded() -> bool:
        query = select(func.count()).select_from(history_tables(app.settings.tables).event)
        async with app.transaction(tenant=tenant) as session:
            return await session.scalar(query) == count

    await eventually(are_recorded)
