"""The number of partitions can be set for each topic, and a number that has no effect is reported."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import pytest

from reliamq import Reliamq, ScheduledRun
from reliamq.backends import open_backend
from reliamq.settings import Settings
from reliamq.spi import Finding, Severity
from tests.support.broker_app import Broker, Order, make_app

pytestmark = pytest.mark.anyio


def with_orders(app: Reliamq, topic: str, group: str = "g", **options: int) -> Reliamq:
    orders = app.topic(topic, Order, key=lambda order: order.account, **options)

    @app.handler(orders, group=group, effects="repeatable")
    async def handle(order: Order) -> None: ...

    return app


def without_setting(broker: Broker, folder: Path) -> Reliamq:
    broker = replace(broker, options={name: value for name, value in broker.options.items() if name != "partitions"})
    database = f"sqlite:///{folder}/database.db"
    return Reliamq(Settings(broker=broker.url_with(), database=database, durability=broker.durability))


async def start(app: Reliamq) -> Sequence[Finding]:
    """Start an application, and return the findings about the number of partitions."""
    async with app:
        return [finding for finding in await app.audit() if finding.setting in ("partitions", "lanes", "shares")]


async def count_partitions(broker: Broker, topic: str) -> int:
    return (await open_backend(broker.url_with()).count_partitions([topic]))[topic]


@pytest.mark.full
async def test_a_raised_setting_is_reported_with_the_command_that_applies_it(
    broker: Broker, tmp_path: Path, topic: str, caplog: pytest.LogCaptureFixture
) -> None:
    assert not await start(with_orders(make_app(broker, tmp_path, partitions=1), topic))
    caplog.clear()

    findings = await start(with_orders(make_app(broker, tmp_path, partitions=2), topic))

    assert [(finding.found, finding.required, finding.fix) for finding in findings] == [
        ("1", "2", f"Run: reliamq repartition MODULE:APP {topic} --partitions 2")
    ]
    assert any(record.levelno == logging.WARNING and "reliamq audit" in record.message for record in caplog.records)


@pytest.mark.full
async def test_the_topic_option_overrides_the_setting(broker: Broker, tmp_path: Path, topic: str) -> None:
    assert not await start(with_orders(make_app(broker, tmp_path, partitions=1), topic, partitions=2))
    assert await count_partitions(broker, topic) == 2

    (fewer,) = await start(with_orders(make_app(broker, tmp_path, partitions=2), topic, partitions=4))
    assert fewer.fix == f"Run: reliamq repartition MODULE:APP {topic} --partitions 4"


@pytest.mark.full
async def test_another_service_adopts_the_number_without_a_finding(broker: Broker, tmp_path: Path, topic: str) -> None:
    await start(with_orders(without_setting(broker, tmp_path), topic, partitions=1))

    assert not await start(with_orders(without_setting(broker, tmp_path), topic, "other"))
    assert await count_partitions(broker, topic) == 1


@pytest.mark.full
async def test_a_lowered_setting_is_only_a_note(broker: Broker, tmp_path: Path, topic: str) -> None:
    await start(with_orders(make_app(broker, tmp_path, partitions=4), topic))

    (surplus,) = await start(with_orders(make_app(broker, tmp_path, partitions=2), topic))

    assert surplus.severity is Severity.NOTE
    assert "MODULE:APP" not in surplus.fix


@pytest.mark.full
async def test_a_schedule_gets_one_partition(broker: Broker, tmp_path: Path, topic: str) -> None:
    app = make_app(broker, tmp_path, partitions=4)

    @app.every("0 3 * * *", name=topic, effects="repeatable")
    async def clean_up(run: ScheduledRun) -> None: ...

    assert not await start(app)
    assert await count_partitions(broker, f"schedule.{topic}") == 1
