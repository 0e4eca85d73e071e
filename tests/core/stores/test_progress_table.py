"""The store of reconciliation's rows keeps their released form on every database."""

import pytest

from reliamq.database import open_engine
from reliamq.settings import DEFAULT_TABLES
from reliamq.stores.history_tables import history_tables
from reliamq.stores.progress_table.reconciliation import ObservedGroup, ObservedTopic, ReconciliationRows, StoredStatus
from tests.support.databases import KINDS, database_url
from tests.support.tenants import sql

pytestmark = pytest.mark.anyio

STATUS = StoredStatus(1.0, missing=0, unknown=0, is_complete=False, topics=["orders"], unchecked=[])
TOPICS = {"orders": ObservedTopic(1.0, 2.0, {"billing": ObservedGroup(seen_at={None: 3.0, "Order": 3.0})})}
RELEASED_FORM = (
    '{"listed_at": 1.0, "sent_at": 2.0, "groups": {"billing": '
    '{"seen_at": {"": 3.0, "Order": 3.0}, "added_at": {}, "received_since": {}}}}'
)


@pytest.mark.parametrize("driver", KINDS)
async def test_an_incomplete_round_that_changes_nothing_keeps_the_rows(request, driver, tmp_path):
    url = database_url(request, driver, tmp_path)
    async with open_engine(url) as engine:
        async with engine.begin() as connection:
            await connection.run_sync(history_tables(DEFAULT_TABLES).metadata.create_all)

        rows = ReconciliationRows(engine, DEFAULT_TABLES)
        await rows.write("{}", "{}", STATUS, TOPICS, checked_at=2.0)
        await rows.write("{}", "{}", STATUS, TOPICS, checked_at=None)

        assert await rows.read_status() == (2.0, STATUS)
        assert await rows.read_observations() == TOPICS

    query = "SELECT state FROM reliamq_history_progress WHERE name = 'reconciliation/topic/orders'"
    assert await sql(url, query) == [RELEASED_FORM]
