"""Workers with a backlog leave a server's last connections to other clients."""

import asyncio
import uuid
from contextlib import asynccontextmanager

import pytest
from sqlalchemy import make_url
from sqlalchemy.exc import OperationalError
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import Reliamq, Settings, Tenant
from reliamq.database import open_engine
from reliamq.database.connecting.server_limit import SPARE_CONNECTIONS, is_server_full
from reliamq.runtime.polling import poll
from reliamq.runtime.tasks import background_tasks
from tests.support.outbox import running
from tests.support.tenants import Order, sql
from tests.support.tiers import full
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio

POOL_SIZE = 15
RESERVE = 5
BACKED_OFF = "has few free connections, so this worker uses"


@pytest.fixture(autouse=True)
def _short_interval(monkeypatch):
    monkeypatch.setattr("reliamq.stores.connection_budget.INTERVAL_SECONDS", 0.05)


class Backlog:
    """A worker whose transactional handlers hold their connections until `finish` lets them end."""

    def __init__(self, url, tenant=None):
        settings = Settings(broker=f"memory://{uuid.uuid4().hex}", database=url)
        self.app = Reliamq(settings, tenants=tenant and (lambda: [Tenant(tenant)]))
        self.orders = self.app.topic("orders", Order)
        self.tenant = tenant
        self.running = 0
        self.permits = asyncio.Semaphore(0)

        @self.app.handler(self.orders, group="books", effects="transaction")
        async def book(order: Order, session: AsyncSession) -> None:
            self.running += 1
            await self.permits.acquire()
            self.running -= 1

    def finish(self, count):
        for _ in range(count):
            self.permits.release()

    @asynccontextmanager
    async def run(self, messages=200):
        async with self.app:
            for number in range(messages):
                await self.orders.publish(Order(number=number), tenant=self.tenant)
            async with running(self.app.run_worker):
                try:
                    yield self
                finally:
                    self.finish(messages)


@pytest.fixture
def count_connections(postgresql_url, limited_url):
    async def count():
        role = make_url(limited_url).username
        return len(await sql(postgresql_url, f"SELECT 1 FROM pg_stat_activity WHERE usename = '{role}'"))

    return count


@pytest.mark.parametrize("tenant", [None, *full("acme")])
async def test_a_worker_follows_the_free_connections(tenant, limited_url, set_limit, count_connections, caplog):
    async def has_reserve():
        return await count_connections() <= 16 - RESERVE

    await set_limit(16)
    async with Backlog(limited_url, tenant).run() as backlog:
        await eventually(lambda: BACKED_OFF in caplog.text and backlog.running >= 3)
        assert backlog.running < POOL_SIZE
        assert await sql(limited_url, "SELECT 1") == [1]

        await set_limit(-1)
        await eventually(lambda: backlog.running == POOL_SIZE)

        await set_limit(16)
        feeding = poll(lambda: asyncio.sleep(0, backlog.finish(1)), 0.05)
        async with background_tasks(feeding):
            await eventually(has_reserve)
        await eventually(lambda: backlog.running >= 3)  # the backlog has not run out

    assert "too many connections" not in caplog.text


async def test_a_server_that_hides_its_sessions_does_not_slow_a_worker(postgresql_url, limited_url, caplog):
    await sql(postgresql_url, "REVOKE SELECT ON pg_stat_activity FROM PUBLIC")

    async with Backlog(limited_url).run(POOL_SIZE) as backlog:
        await eventually(lambda: backlog.running == POOL_SIZE)

    assert "does not report its free connections" in caplog.text


@pytest.mark.full
async def test_leases_leave_the_last_connections_too(limited_url, set_limit, count_connections, caplog):
    app = Reliamq(Settings(broker=f"memory://{uuid.uuid4().hex}", database=limited_url))
    orders = app.topic("orders", Order)
    handled = []

    @app.handler(orders, group="mail", effects="lease")
    async def mail(order: Order) -> None:
        handled.append(order.number)

    await set_limit(12)
    async with app:
        for number in range(100):
            await orders.publish(Order(number=number))
        async with running(app.run_worker):
            await eventually(lambda: len(handled) == 100)
            assert await count_connections() < 12

    assert "too many connections" not in caplog.text


@pytest.mark.xdist_group("mysql")
async def test_the_limit_of_a_mysql_account_counts(mysql_url):
    user = f"limited_{uuid.uuid4().hex[:8]}"
    await sql(mysql_url, f"CREATE USER {user}@localhost WITH MAX_USER_CONNECTIONS 1")
    await sql(mysql_url, f"GRANT ALL ON {make_url(mysql_url).database}.* TO {user}@localhost")
    url = str(make_url(mysql_url)._replace(username=user, password=None))

    assert (await sql(mysql_url, SPARE_CONNECTIONS["mysql"]))[0] > 0
    async with open_engine(url) as engine, engine.connect() as connection:
        assert (await connection.exec_driver_sql(SPARE_CONNECTIONS["mysql"])).scalar() == -RESERVE
        with pytest.raises(OperationalError) as raised:
            await engine.connect()

    assert is_server_full(raised.value)
