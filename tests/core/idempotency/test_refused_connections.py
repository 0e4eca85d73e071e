"""A worker says why the database refuses its connections."""

import uuid
from datetime import timedelta

import psycopg
import pytest

from reliamq.database import open_engine
from reliamq.idempotency import LeaseGuard, SqlLeaseStore, TransactionGuard
from reliamq.spi import EffectBusy

from .conftest import new_id

pytestmark = pytest.mark.anyio


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
async def test_a_connection_limit_is_named(postgresql_url, driver):
    role = f"limited_{uuid.uuid4().hex}"
    with psycopg.connect(postgresql_url) as admin:
        admin.execute(f"CREATE ROLE {role} LOGIN CONNECTION LIMIT 0")
    url = postgresql_url.replace("://postgres@", f"+{driver}://{role}:hidden-password@")

    async with open_engine(url) as engine, LeaseGuard(SqlLeaseStore(engine), lease=timedelta(minutes=1)) as leases:
        for guard in (TransactionGuard(engine), leases):
            with pytest.raises(EffectBusy, match="too many connections") as raised:
                await guard.apply(new_id(), pytest.fail)

            assert "hidden-password" not in str(raised.value)
