"""Applications with default settings on the embedded broker, in virtual time."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from reliamq import Backoff, Reliamq, Settings
from reliamq.settings import WorkerSettings
from reliamq.spi import DeadLetterRecord
from tests.support.local_app import broker as broker
from tests.support.waiting import eventually

THREE_ATTEMPTS = Backoff(attempts=3)
LEASE_SECONDS = WorkerSettings().lease.total_seconds()
PROMPTLY = 5
"""A timeout in virtual seconds, within which no lease expires and no handler times out."""


def default_settings(broker: str, folder: Path | None = None, **worker: Any) -> Settings:
    """Return the default settings, with a SQLite database if a folder is given."""
    database = f"sqlite:///{folder}/database.db" if folder else None
    return Settings(broker=broker, database=database, worker=WorkerSettings(**worker))


@pytest.fixture
def app(virtual_time: None, broker: str) -> Reliamq:
    """An application without a database, which starts much faster."""
    return Reliamq(default_settings(broker))


@pytest.fixture
def sql_app(virtual_time: None, broker: str, tmp_path: Path) -> Reliamq:
    """An application with a SQLite database."""
    return Reliamq(default_settings(broker, tmp_path))


async def wait_for_dead_letters(app: Reliamq) -> Sequence[DeadLetterRecord]:
    """Wait for the first dead letter, and return the content of the dead-letter queue."""
    async with app.dead_letters() as queue:
        return await eventually(queue.list)


async def wait_until_drained(app: Reliamq) -> None:
    """Wait until no consumer group has any lag."""
    async with app.backend.status() as status:

        async def is_drained() -> bool:
            return not any(group.unfinished for group in await status.read(app.specs()))

        await eventually(is_drained)
