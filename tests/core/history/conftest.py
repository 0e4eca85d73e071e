import pytest


@pytest.fixture(autouse=True)
def _stopped_workers_are_gone_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """A version without a handler would otherwise wait half a minute for the worker that had it."""
    monkeypatch.setattr("reliamq.deployment.registry.watcher.STOPPED_SECONDS", 0.0)
