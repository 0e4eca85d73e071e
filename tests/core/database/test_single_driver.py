"""An application on PostgreSQL works with only the driver that the installation instructions name."""

import subprocess
import sys
from pathlib import Path

import pytest
from sqlalchemy import make_url

from reliamq.database import open_engine
from reliamq.spi import MissingExtra
from tests.support.timeouts import PROGRAM_TIMEOUT_SECONDS

PROGRAM = """
import asyncio, sys

url, absent = sys.argv[1:]
sys.modules[absent] = None

from pydantic import BaseModel
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession
from reliamq import Reliamq, Settings, outbox

class Order(BaseModel):
    number: int

app = Reliamq(Settings(broker="embedded:///broker.db", database=url))
orders = app.topic("orders", Order)
handled = asyncio.Event()

@app.handler(orders, group="billing", effects="transaction")
async def bill(order: Order, session: AsyncSession) -> None:
    await session.execute(text("SELECT 1"))
    handled.set()

async def main() -> None:
    async with app, asyncio.TaskGroup() as tasks:
        tasks.create_task(app.run_worker(handled))
        tasks.create_task(app.run_relay(handled))
        async with app.transaction() as session:
            outbox.add(session, orders, Order(number=1))

asyncio.run(main())
"""


@pytest.mark.parametrize(("driver", "absent"), [("psycopg2", "asyncpg"), ("asyncpg", "psycopg")])
def test_a_message_is_handled_without_the_other_driver(
    postgresql_url: str, tmp_path: Path, driver: str, absent: str
) -> None:
    url = make_url(postgresql_url).set(drivername=f"postgresql+{driver}").render_as_string(hide_password=False)

    subprocess.run(
        [sys.executable, "-c", PROGRAM, url, absent], cwd=tmp_path, check=True, timeout=PROGRAM_TIMEOUT_SECONDS
    )


@pytest.mark.anyio
@pytest.mark.parametrize(
    ("driver", "absent", "package"), [("psycopg2", "psycopg", "psycopg[binary]"), ("asyncpg", "asyncpg", "asyncpg")]
)
async def test_a_missing_driver_is_suggested_alone(
    monkeypatch: pytest.MonkeyPatch, driver: str, absent: str, package: str
) -> None:
    monkeypatch.setitem(sys.modules, absent, None)

    with pytest.raises(MissingExtra) as caught:
        async with open_engine(f"postgresql+{driver}://127.0.0.1/app"):
            pass
    assert caught.value.install == f"pip install '{package}'"
