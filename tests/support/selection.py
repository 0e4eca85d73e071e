"""Separates the tests that need a server or root from those that `make check` runs."""

from __future__ import annotations

import os
import re
from typing import TYPE_CHECKING

if TYPE_CHECKING:  # the benchmarks start servers without pytest
    import pytest

SERVER_NAME = re.compile(r"kafka|rabbitmq|redis|valkey|nats|postgres|psycopg|asyncpg|seaweedfs|mariadb|mysql|apicurio")


def needs_server(item: pytest.Item) -> bool:
    """Return whether a test's xdist group, fixtures or parameters name a server.

    Tests that start a server in another way have the marker `server`.
    """
    if item.get_closest_marker("xdist_group"):
        return True

    _, _, parameters = item.name.partition("[")
    return any(SERVER_NAME.search(name) for name in [parameters, *getattr(item, "fixturenames", ())])


def require_servers_allowed() -> None:
    """Fail a test that is about to install or start a server during `make check`."""
    if os.environ.get("TESTS_WITHOUT_SERVERS"):
        raise RuntimeError("this test needs a server or root; mark it with @pytest.mark.server")
