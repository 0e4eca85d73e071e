"""`app.lock`, on the application's database and on Redis."""

from __future__ import annotations

import uuid
from datetime import timedelta
from pathlib import Path
from typing import Any

import anyio
import pytest

from reliamq import ConfigurationError, Reliamq
from reliamq.settings import Settings

pytestmark = pytest.mark.anyio
SHORT_WAIT = timedelta(milliseconds=50)


REDIS = [pytest.param(kind, marks=pytest.mark.xdist_group(kind)) for kind in ("redis", "valkey")]


@pytest.fixture(params=["database", *REDIS])
def app(request: pytest.FixtureRequest, tmp_path: Path) -> Reliamq:
    """An application for each lock store."""
    broker = f"memory://{uuid.uuid4()}"
    if request.param == "database":
        return Reliamq(Settings(broker=broker, database=f"sqlite:///{tmp_path}/database.db"))
    servers = request.getfixturevalue(request.param)
    return Reliamq(Settings(broker=broker, leases=servers.url, durability="replicated"))


@pytest.fixture
def name() -> str:
    """An unused lock name."""
    return f"nightly {uuid.uuid4()}"


async def test_a_lock_is_exclusive_and_each_holder_gets_a_higher_token(app: Reliamq, name: str) -> None:
    """I4"""
    async with app:
        async with app.lock(name) as first:
            with pytest.raises(TimeoutError, match=name):
                async with app.lock(name, wait=SHORT_WAIT):
                    pass
            async with app.lock(f"not {name}", wait=SHORT_WAIT):
                pass
        async with app.lock(name, lease=timedelta(minutes=1), wait=SHORT_WAIT) as second:
            assert second.value > first.value


@pytest.mark.full
async def test_concurrent_tasks_hold_a_lock_one_at_a_time(app: Reliamq, name: str) -> None:
    """I4"""
    holders = peak = 0

    async def enter() -> None:
        nonlocal holders, peak
        async with app.lock(name):
            holders += 1
            peak = max(peak, holders)
            await anyio.sleep(0.005)
            holders -= 1

    async with app, anyio.create_task_group() as tasks:
        for _ in range(8):
            tasks.start_soon(enter)

    assert peak == 1


async def test_an_error_in_the_block_propagates_and_releases_the_lock(app: Reliamq, name: str) -> None:
    async with app:
        with pytest.raises(ValueError, match="mine"):
            async with app.lock(name):
                raise ValueError("mine")
        async with app.lock(name, wait=SHORT_WAIT):
            pass


async def test_a_lock_needs_a_database_and_an_open_application(app: Reliamq) -> None:
    bare = Reliamq(Settings(broker=f"memory://{uuid.uuid4()}"))
    async with bare:
        with pytest.raises(ConfigurationError, match="RELIAMQ_DATABASE"):
            bare.lock("door")

    with pytest.raises(ConfigurationError, match="inside 'async with app:'"):
        app.lock("door")
    async with app:
        pass
    with pytest.raises(ConfigurationError, match="inside 'async with app:'"):
        app.lock("door")


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ({"name": ""}, "lock: name must be 1 to 255 printable characters"),
        ({"name": 3}, "lock: name must be 1 to 255 printable characters, not int 3"),
        ({"name": "door", "lease": 5}, r"lock 'door': lease must be a timedelta, not int 5"),
        ({"name": "door", "lease": timedelta(0)}, "lock 'door': lease must be greater than zero"),
        ({"name": "door", "wait": -SHORT_WAIT}, "lock 'door': wait must not be negative"),
    ],
)
@pytest.mark.parametrize("app", ["database"], indirect=True)
async def test_the_error_for_an_invalid_argument_names_it(
    app: Reliamq, arguments: dict[str, Any], expected: str
) -> None:
    with pytest.raises(ConfigurationError, match=expected):
        app.lock(**arguments)
