from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.integrations.ui.system_page.services import System, open_system


@pytest.fixture
async def system(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, _unhurried_history: None) -> AsyncIterator[System]:
    """Three services in a chain, whose dashboards poll often."""
    monkeypatch.setattr("reliamq.monitoring.gauges.POLL_INTERVAL_SECONDS", 1.0)
    monkeypatch.setattr("reliamq.ui.system.peers.REFRESH_SECONDS", 0.2)
    async with open_system(tmp_path) as system:
        yield system
