"""A worker imports only the modules that its application uses, because imports slow down every start."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.docs import python
from tests.support.timeouts import PROGRAM_TIMEOUT_SECONDS

PROGRAM = """
import sys
import anyio
from pydantic import BaseModel
from reliamq import Reliamq

class Order(BaseModel):
    number: int

app = Reliamq()
orders = app.topic("orders", Order)

@app.handler(orders, group="g", effects="repeatable")
async def handle(order: Order) -> None:
    stop.set()

async def main() -> None:
    global stop
    stop = anyio.Event()
    async with app, anyio.create_task_group() as tasks:
        tasks.start_soon(app.run_worker, stop)
        await orders.publish(Order(number=1))

anyio.run(main)
print(*sys.modules)
"""
SERVICE = """
import sys
import anyio
from pydantic import BaseModel
from sqlalchemy.ext.asyncio import AsyncSession

import reliamq.cli.commands.run, reliamq.cli.commands.status, reliamq.cli.worker_process
from reliamq import Reliamq, outbox
from reliamq.operations.audit import audit_all
from reliamq.telemetry.registry import metrics_registry

class Order(BaseModel):
    number: int

app = Reliamq()
orders = app.topic("orders", Order)
stop = anyio.Event()
metrics_registry.enabled = True

@app.handler(orders, group="billing", effects="transaction")
async def bill(order: Order, session: AsyncSession) -> None:
    stop.set()

async def main() -> None:
    async with app, anyio.create_task_group() as tasks:
        tasks.start_soon(app.run_worker, stop)
        tasks.start_soon(app.run_relay, stop)
        async with app.transaction() as session:
            outbox.add(session, orders, Order(number=1), id="order-1")

    await app.status()
    await app.history("order-1")
    await audit_all(app)

anyio.run(main)
print(*sys.modules)
"""
CLIENTS = {"aiokafka", "aio_pika", "aiormq", "redis", "asyncpg", "psycopg", "aiomysql"}
TOOLS = {"typer", "rich", "pytest"}


@pytest.mark.full
def test_a_worker_without_a_database_loads_no_sqlalchemy_and_no_client_of_another_broker(tmp_path: Path) -> None:
    (tmp_path / "reliamq.toml").write_text('broker = "embedded:///broker.db"')

    done = subprocess.run(
        [sys.executable, "-c", PROGRAM], cwd=tmp_path, capture_output=True, text=True, timeout=PROGRAM_TIMEOUT_SECONDS
    )

    assert done.returncode == 0, done.stderr
    loaded = {name.partition(".")[0] for name in done.stdout.split()}
    assert "reliamq" in loaded
    assert not loaded & (CLIENTS | TOOLS | {"sqlalchemy", "reliamq_kafka", "reliamq_rabbitmq", "reliamq_redis"})


def test_a_producer_imports_neither_the_consumer_nor_the_relay(tmp_path: Path) -> None:
    (tmp_path / "reliamq.toml").write_text('broker = "embedded:///broker.db"\ndatabase = "sqlite:///shop.db"')
    program = re.sub(r"(?m)^.*(start_soon|app\.status|app\.history|audit_all|reliamq\.cli).*\n", "", SERVICE)

    loaded = python(tmp_path, "-c", program).split()

    assert "reliamq.outbox.add" in loaded
    assert not {"reliamq.consuming.consumer", "reliamq.consuming.pipeline", "reliamq.outbox.relay"} & set(loaded)


def test_an_application_imports_no_module_of_the_features_that_it_lacks(tmp_path: Path) -> None:
    (tmp_path / "reliamq.toml").write_text('broker = "embedded:///broker.db"\ndatabase = "sqlite:///shop.db"')

    loaded = python(tmp_path, "-c", SERVICE).split()

    assert "reliamq.outbox.relay" in loaded
    assert [
        name for name in loaded if re.match(r"reliamq\b.*(saga|claim_check|encryption|serializers|batching)", name)
    ] == []
