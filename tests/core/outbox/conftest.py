from pathlib import Path

import pytest

from tests.support.outbox import (
    database as database,
    engine as engine,
    keeping as keeping,
    store as store,
    sync_engine as sync_engine,
)

LONG_ON_OTHERS = {
    "test_replay": ("mariadb", "asyncpg"),
    "test_crashes": ("mariadb", "asyncpg"),
    "test_backlog": ("mariadb", "asyncpg"),
    "test_poison": ("mariadb",),
    "test_relay": ("mariadb-doubt", "mariadb-transient", "asyncpg"),
}


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """What takes long runs on one kind of server; of the differences of the others the short tests see as much."""
    for item in items:
        others = LONG_ON_OTHERS.get(item.path.stem, ()) if item.path.parent == Path(__file__).parent else ()
        if any(name in item.name for name in others):
            item.add_marker(pytest.mark.soak)
