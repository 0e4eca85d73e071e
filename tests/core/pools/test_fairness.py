"""On a real pool, handlers of every kind leave a connection for another subscription."""

import threading
import uuid

import pytest

from reliamq import Reliamq, Settings, Tenant
from tests.core.pools.conftest import KINDS, on_postgresql
from tests.support.local_app import Order, working
from tests.support.tiers import full
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio


@on_postgresql
@pytest.mark.parametrize("tenant", [None, *full("acme")])
async def test_blocked_handlers_leave_a_connection_for_another_topic(url, kind, tenant):
    settings = Settings(broker=f"memory://{uuid.uuid4().hex}", database=url, database_pool_size=3)
    app = Reliamq(settings, tenants=tenant and (lambda: [Tenant(name=tenant, database=url)]))
    release = threading.Event()
    started = []

    async def block(order, resource):
        started.append(order.account)
        await eventually(release.is_set)

    def block_thread(order, resource):
        started.append(order.account)
        release.wait(TIMEOUT_SECONDS)

    handler = block_thread if kind in ("Session", "psycopg.Connection") else block
    handler.__annotations__ = {"order": Order, "resource": KINDS[kind]}
    busy, other = app.topic("busy", Order), app.topic("other", Order)
    for topic in (busy, other):
        app.handler(topic, group="g", effects="transaction")(handler)

    async with working(app):
        for number in range(6):
            await busy.publish(Order(number=number, account="busy"), tenant=tenant)
        await eventually(lambda: len(started) >= 2)
        await other.publish(Order(number=0, account="other"), tenant=tenant)
        await eventually(lambda: len(started) == 3)

        release.set()
        await eventually(lambda: len(started) == 7)

    assert started[:3] == ["busy", "busy", "other"]
