"""No row is inserted while a dump is being restored, because a duplicate would make the restore fail."""

import pytest

from reliamq.settings import Settings
from reliamq.spi import StoreUnavailable
from tests.core.outages.conftest import Parcel
from tests.core.outages.test_rate_limits import ONE_A_MINUTE, limited_to
from tests.support.broker_app import running_worker
from tests.support.tenants import sql
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio

BEGIN_RESTORE = "ALTER TABLE reliamq_lock DROP CONSTRAINT reliamq_lock_pkey"
END_RESTORE = "ALTER TABLE reliamq_lock ADD PRIMARY KEY (name)"


@pytest.fixture
def settings(postgresql_url, tmp_path):
    return Settings(broker=f"embedded:///{tmp_path}/broker.db", database=postgresql_url)


async def test_a_pause_is_refused_until_the_restore_has_ended(settings):
    app, _ = limited_to(ONE_A_MINUTE, settings)

    async with app:
        await sql(settings.database, BEGIN_RESTORE)
        with pytest.raises(StoreUnavailable, match="a restore is unfinished"):
            await app.pause("shipping", by="operator")

        await sql(settings.database, END_RESTORE)
        await app.pause("shipping", by="operator")
        assert list(await app.paused()) == ["shipping"]


@pytest.mark.full("postgresql")
async def test_a_rate_limit_waits_until_the_restore_has_ended(settings, caplog):
    app, done = limited_to(ONE_A_MINUTE, settings)

    async with app, running_worker(app):
        await sql(settings.database, BEGIN_RESTORE)
        await app.topics["parcels"].publish(Parcel(account="a", number=1))
        await eventually(lambda: done or "its rate limit cannot be checked" in caplog.text)
        assert done == []

        await sql(settings.database, END_RESTORE)
        await eventually(lambda: done)
