import pytest

from tests.support.timeouts import TIMEOUT_SECONDS


@pytest.fixture(autouse=True)
def _long_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep a busy machine from skipping the steps that an application does not wait for."""
    for name in (
        "deployment.state.recorder.DATABASE_TIMEOUT_SECONDS",
        "group_catalog.storage.TENANT_TIMEOUT_SECONDS",
        "maintenance.runner.SHUTDOWN_TIMEOUT_SECONDS",
        "deployment.state.monitor.STARTUP_TIMEOUT_SECONDS",
    ):
        monkeypatch.setattr(f"reliamq.{name}", TIMEOUT_SECONDS)
