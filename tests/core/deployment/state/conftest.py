import pytest

from tests.support.timeouts import TIMEOUT_SECONDS


@pytest.fixture(autouse=True)
def _long_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep a busy machine from skipping the steps that an application does not wait for."""
    for name in (
        "recorder.DATABASE_TIMEOUT_SECONDS",
        "storage.TENANT_TIMEOUT_SECONDS",
        "monitor.SHUTDOWN_TIMEOUT_SECONDS",
        "monitor.STARTUP_TIMEOUT_SECONDS",
    ):
        monkeypatch.setattr(f"reliamq.deployment.state.{name}", TIMEOUT_SECONDS)
