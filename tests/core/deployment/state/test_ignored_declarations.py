"""A `start=` or `partitions=` without effect is reported, and so are two databases that share a group."""

from __future__ import annotations

import logging
import shutil

import pytest

from reliamq import GroupSpec
from tests.support.broker_app import Broker
from tests.support.brokers import broker, only_on
from tests.support.outbox import running
from tests.support.services import Order, Service, logged
from tests.support.waiting import eventually

__all__ = ["broker"]

pytestmark = pytest.mark.anyio
FROM_LATEST = {"groups": [GroupSpec("analytics", start="latest")]}
IGNORED = 'start="latest" is ignored'


def settings_for(broker: Broker) -> dict[str, object]:
    return {"broker": broker.url, "backends": {broker.name: broker.options}, "durability": broker.durability}


@pytest.mark.full
@pytest.mark.parametrize("has_database", [True, False])
async def test_a_start_that_the_publisher_has_overridden_is_reported(has_database, tmp_path, caplog):
    await Service(tmp_path, topic_options={"groups": ["analytics"]}).publish(range(3))

    analytics = Service(
        tmp_path, "analytics", topic_options=FROM_LATEST, **({} if has_database else {"database": None})
    )
    await analytics.start()

    (warning,) = logged(caplog, IGNORED)
    assert "group 'analytics' of topic 'orders'" in warning
    assert [str(finding) for finding in await analytics.audit(IGNORED)] == [warning]
    assert [str(finding) for finding in (await analytics.app.status()).findings] == [warning]


@pytest.mark.full
@pytest.mark.parametrize("first", ["consumer", "publisher", "pipeline"])
async def test_a_start_that_has_taken_effect_is_not_reported_despite_a_backlog(first, tmp_path, caplog):
    analytics = Service(tmp_path, "analytics", handles=["analytics"], topic_options=FROM_LATEST)
    if first == "consumer":
        await analytics.start()
    if first == "pipeline":
        await analytics.app.declare()

    options = FROM_LATEST if first == "publisher" else {"groups": ["analytics"]}
    await Service(tmp_path, topic_options=options).publish(range(3))
    await analytics.work()

    assert len(analytics.handled) == 3
    assert not logged(caplog, IGNORED)
    assert not await analytics.audit(IGNORED)


@only_on("redis")
async def test_the_status_reports_ignored_starts_and_partitions_on_every_broker(broker: Broker, tmp_path):
    settings = settings_for(broker)
    await Service(tmp_path, topic_options={"groups": ["analytics"], "partitions": 2}, **settings).publish([1])

    analytics = Service(tmp_path, "analytics", topic_options={**FROM_LATEST, "partitions": 4}, **settings)
    await analytics.start()

    start, partitions = (await analytics.app.status()).findings
    assert IGNORED in str(start)
    assert "reliamq repartition" in partitions.fix


@pytest.mark.full
@pytest.mark.parametrize("is_copy", [False, True])
async def test_two_databases_on_one_group_are_reported_and_not_taken_for_a_restore(is_copy, tmp_path, caplog):
    production = Service(tmp_path, "production", handles=["billing"])
    staging = Service(tmp_path, "staging", handles=["billing"])
    if is_copy:
        await production.relay([0])
        for file in tmp_path.glob("production.db*"):
            shutil.copy(file, tmp_path / file.name.replace("production", "staging"))

    async def publish_and_read_log() -> list[str]:
        await production.add([1])
        reports = logged(caplog, "has lost data") + logged(caplog, "another database", logging.ERROR)
        return reports if len(reports) > 1 else []

    async with production.app, running(production.app.run_worker, production.app.run_relay):
        await production.orders.publish(Order(number=1))
        await eventually(lambda: production.handled)

        async with staging.app, running(staging.app.run_worker, staging.app.run_relay):
            reports = await eventually(publish_and_read_log)

            assert not logged(caplog, "has lost data")
            assert sorted("service 'staging'" in report for report in reports) == [False, True]
            (finding,) = (await production.app.status()).findings
            assert "service 'staging'" in finding.why
            assert await staging.audit("service 'production'")

    assert not logged(caplog, "has lost data")
