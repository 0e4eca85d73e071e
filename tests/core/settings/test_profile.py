"""The production profile, and the derived inbox window."""

import re
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from pydantic import BaseModel
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import Backoff, ConfigurationError, Reliamq, Settings
from reliamq.settings import OutboxSettings, ReconcileSettings
from reliamq.testing import run

pytestmark = pytest.mark.anyio

DAY = timedelta(days=1)
EVERY = timedelta(seconds=15)
OFF = timedelta(0)


class Order(BaseModel):
    number: int


def periods(settings: Settings) -> tuple[timedelta, ...]:
    return settings.outbox.keep, settings.history.keep, settings.reconcile.every, settings.worker.processed_window


def add_handler(app: Reliamq, topic: str, retry: Backoff) -> None:
    @app.handler(app.topic(topic, Order), group="billing", effects="transaction", retry=retry)
    async def bill(order: Order, session: AsyncSession) -> None: ...


def create_app(folder: Path, **settings: Any) -> Reliamq:
    app = Reliamq(Settings(broker=f"embedded:///{folder}/broker.db", database=f"sqlite:///{folder}/app.db", **settings))
    add_handler(app, "orders", Backoff())
    return app


@pytest.mark.parametrize(
    ("overrides", "expected"),
    [
        ({}, (3 * DAY, 3 * DAY, EVERY, 14 * DAY)),
        ({"reconcile": ReconcileSettings(repair=True)}, (3 * DAY, 3 * DAY, EVERY, 14 * DAY)),
        ({"outbox": {"keep": "30d"}}, (30 * DAY, 30 * DAY, EVERY, 37 * DAY)),
        ({"outbox": OutboxSettings(keep=OFF)}, (OFF, 3 * DAY, OFF, 14 * DAY)),
        ({"history": {"keep": 0}, "reconcile": {"every": 0}}, (3 * DAY, OFF, OFF, 14 * DAY)),
        ({"worker": {"processed_window": "11d"}}, (3 * DAY, 3 * DAY, EVERY, 11 * DAY)),
    ],
)
def test_the_profile_fills_in_what_is_not_set(overrides: dict[str, Any], expected: tuple[timedelta, ...]) -> None:
    assert periods(Settings(profile="production", **overrides)) == expected


def test_every_source_overrides_the_profile(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("pyproject.toml").write_text('[tool.reliamq]\noutbox.keep = "2d"')
    Path("reliamq.toml").write_text('profile = "production"')
    Path(".env").write_text("RELIAMQ_HISTORY__KEEP=0")
    assert periods(Settings()) == (2 * DAY, OFF, EVERY, 14 * DAY)
    assert not Settings().reconcile.repair

    monkeypatch.setenv("RELIAMQ_PROFILE", "default")
    assert periods(Settings()) == (2 * DAY, OFF, OFF, 14 * DAY)


async def test_the_profile_is_refused_without_a_database() -> None:
    with pytest.raises(ConfigurationError, match=r'profile = "production" needs a database.*profile = "default"'):
        async with Reliamq(Settings(broker="memory://", profile="production")):
            pass


async def test_the_test_harness_keeps_the_profile_without_reconciling(tmp_path: Path) -> None:
    app = create_app(tmp_path, profile="production", outbox={"keep": "7d"})
    async with run(app):
        assert periods(app.settings) == (7 * DAY, 7 * DAY, OFF, 15 * DAY)


async def test_an_application_that_keeps_sent_rows_for_a_week_starts(tmp_path: Path) -> None:
    async with create_app(tmp_path, outbox={"keep": "7d"}) as app:
        assert app.settings.worker.processed_window == 15 * DAY


def test_the_window_covers_a_handler_that_is_added_after_the_settings_were_read(tmp_path: Path) -> None:
    app = create_app(tmp_path)
    assert app.settings.worker.processed_window == 14 * DAY

    add_handler(app, "refunds", Backoff(first=DAY, ceiling=DAY, attempts=11))
    assert app.settings.worker.processed_window == 17 * DAY


@pytest.mark.full
@pytest.mark.parametrize(("keep", "window"), [("7d", "14d"), ("7d", "1d"), (0, "7d")])
async def test_a_short_window_is_refused_with_a_value_that_works(tmp_path: Path, keep: object, window: str) -> None:
    """I5: a message that is sent again after its id has expired would be applied twice."""
    with pytest.raises(ConfigurationError, match="could take effect twice") as refusal:
        async with create_app(tmp_path, outbox={"keep": keep}, worker={"processed_window": window}):
            pass

    (advised,) = re.findall('at least "(.+)"', str(refusal.value))
    async with create_app(tmp_path, outbox={"keep": keep}, worker={"processed_window": advised}):
        pass
