import pytest

from tests.support.outbox import (
    database as database,
    engine as engine,
    retaining_store as retaining_store,
    store as store,
    sync_engine as sync_engine,
)


@pytest.fixture
def long_retry_delay(monkeypatch: pytest.MonkeyPatch) -> None:
    """Delay the retry of a rejected row by minutes. The default of two seconds can pass on a busy machine."""
    for module in ("store", "clock_steps"):
        monkeypatch.setattr(f"reliamq.outbox.{module}.retry_seconds", lambda _attempts: 300.0)
