"""A variable that has no effect, because code sets another value, is reported."""

from datetime import timedelta

import pytest

from reliamq import Durability, Reliamq, Settings
from reliamq.operations.audit import audit_all
from reliamq.settings import WorkerSettings

pytestmark = pytest.mark.anyio


async def reported(app):
    return [finding.setting for finding in await audit_all(app) if finding.setting.startswith("RELIAMQ_")]


async def test_code_wins_and_the_variable_is_reported_without_its_value(tmp_path, monkeypatch, caplog):
    monkeypatch.setenv("RELIAMQ_BROKER", "redis://:correct-horse@broker.invalid")
    app = Reliamq(Settings(broker=f"embedded:///{tmp_path}/broker.db"))

    async with app:
        assert app.backend.url.startswith("embedded:")

    assert await reported(app) == ["RELIAMQ_BROKER"]
    assert "RELIAMQ_BROKER in the environment has no effect" in caplog.text
    assert "horse" not in caplog.text


@pytest.mark.parametrize(
    ("name", "value", "arguments", "is_reported"),
    [
        ("RELIAMQ_BROKER", "memory://\n", {}, False),
        ("RELIAMQ_DURABILITY", "development", {"durability": Durability.DEVELOPMENT}, False),
        ("RELIAMQ_ACCEPTED_FINDINGS", "note:a:b", {"accepted_findings": ["note:a:b"]}, False),
        ("RELIAMQ_UVLOOP", "0", {"uvloop": False}, False),
        ("RELIAMQ_BACKENDS__REDIS__PARTITIONS", "4", {"backends": {"redis": {"partitions": 4}}}, False),
        ("RELIAMQ_WORKER__LEASE", "1m", {"worker": {"lease": timedelta(seconds=60)}}, False),
        ("RELIAMQ_WORKER__LEASE", "1m", {"worker": {"prefetch": 5}}, False),
        ("RELIAMQ_WORKER__LEASE", "1m", {"worker": WorkerSettings(prefetch=5)}, True),
        ("RELIAMQ_WORKER__LEASE", "soon", {"worker": {"lease": "20s"}}, True),
    ],
)
async def test_only_another_value_is_reported(monkeypatch, name, value, arguments, is_reported):
    monkeypatch.setenv(name, value)

    assert await reported(Reliamq(Settings(broker="memory://", **arguments))) == [name] * is_reported


async def test_the_env_file_counts_unless_the_environment_overrides_it(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / ".env").write_text("RELIAMQ_BROKER=memory://other\n")
    assert await reported(Reliamq(Settings(broker="memory://"))) == ["RELIAMQ_BROKER"]

    monkeypatch.setenv("RELIAMQ_BROKER", "memory://")
    assert await reported(Reliamq(Settings(broker="memory://"))) == []
