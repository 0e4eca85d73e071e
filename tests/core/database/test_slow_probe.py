"""A worker's probe tells a slow database from an unreachable one."""

from __future__ import annotations

import pytest
from sqlalchemy.dialects.postgresql.base import PGDialect

from reliamq.monitoring import reachability
from reliamq.monitoring.reachability import DatabaseMonitor
from tests.core.database.conftest import both_drivers, with_driver
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio


@both_drivers
async def test_the_first_answer_counts_although_the_probe_needs_many_more_round_trips(
    postgresql_url: str, driver: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monitor = DatabaseMonitor()
    steps: list[str] = []
    initialize = PGDialect.initialize

    def record_and_initialize(dialect: PGDialect, connection: object) -> None:
        steps.append("initialization")
        initialize(dialect, connection)

    monkeypatch.setattr(PGDialect, "initialize", record_and_initialize)
    monkeypatch.setattr(monitor, "record_response", lambda: steps.append("response"))
    monkeypatch.setattr(reachability, "PROBE_AFTER_TICKS", 0)

    async with monitor.running(with_driver(postgresql_url, driver)):
        await eventually(lambda: "initialization" in steps)

    assert steps[0] == "response"
