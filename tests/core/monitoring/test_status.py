"""`reliamq status` shows the backlog (S4). The conformance suite checks the figures of each broker."""

from __future__ import annotations

import json
import signal
from datetime import timedelta
from pathlib import Path

import pytest
from sqlalchemy import update

from reliamq import Reliamq, Settings
from reliamq.backends import open_backend
from reliamq.database import open_sync_engine
from reliamq.outbox import OutboxMessage
from reliamq.spi import Retry
from reliamq.testing.harness import Stage
from reliamq_kafka.catalog.groups import DeclaredGroup, GroupTable
from reliamq_kafka.settings import read_settings
from reliamq_kafka.wire.admin import open_admin
from reliamq_redis.catalog.names import PartitionKeys
from tests.core.monitoring.conftest import TARGET, Service
from tests.core.monitoring.service import Job
from tests.support.broker_app import Broker
from tests.support.servers.closed_port import CLOSED_ADDRESS
from tests.support.servers.kafka import KafkaCluster
from tests.support.servers.redis import RedisServers
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import wait_until


def test_the_status_shows_groups_and_the_outbox_and_checks_the_maximum_age(service: Service) -> None:
    service.publish(*(Job(number=number) for number in range(3)), age=timedelta(hours=10))
    service.add(Job(number=9))

    young, old = (service.reliamq("status", TARGET, "--max-age", age) for age in ("1d", "5h"))

    assert (young.returncode, young.stderr) == (0, "")
    assert young.stdout.splitlines()[:3] == [
        "topic  group  lag  oldest  retrying  dead  consumers",
        "jobs   g        3     10h         0     0         ~0",
        "",
    ]
    assert young.stdout.splitlines()[3].startswith("outbox: 1 pending, the oldest for ")
    assert (old.returncode, old.stderr) == (
        1,
        "reliamq: topic 'jobs', group 'g': the oldest message has waited for 10h\n",
    )


@pytest.mark.full
def test_the_maximum_age_applies_to_the_outbox(service: Service) -> None:
    service.publish()
    service.add(Job(number=1))

    done = service.reliamq("status", TARGET, "--max-age", "0", "--json")

    assert (done.returncode, "the outbox: the oldest row" in done.stderr) == (1, True)
    assert json.loads(done.stdout)["outbox"]["waiting"] == 1


@pytest.mark.full
def test_the_status_reports_undeclared_groups_and_creates_nothing(service: Service) -> None:
    del service.environment["RELIAMQ_DATABASE"]

    done = service.reliamq("status", TARGET)

    assert (done.returncode, done.stdout.startswith("jobs/g: not declared on the broker")) == (0, True)
    assert not list(service.folder.glob("*.db"))


@pytest.mark.full
@pytest.mark.parametrize("age", ["soon", "-5s", ""])
def test_an_invalid_maximum_age_is_refused(service: Service, age: str) -> None:
    done = service.reliamq("status", TARGET, f"--max-age={age}")

    assert (done.returncode, "must be a duration" in done.stderr) == (2, True)


@pytest.mark.full
def test_an_unreachable_broker_is_an_error_instead_of_an_empty_backlog(tmp_path: Path) -> None:
    done = Service(tmp_path, f"redis://:hush@{CLOSED_ADDRESS}").reliamq("status", TARGET, "--max-age", "1m")

    assert (done.returncode, done.stdout, "hush" in done.stderr) == (2, "", False)


@pytest.mark.full
def test_watch_prints_json_lines_until_it_is_interrupted(service: Service) -> None:
    service.publish()
    with service.running("status", "--watch", "--json") as watch:
        wait_until(lambda: '"unfinished": 0' in watch.log.read_text())
        service.publish(Job(number=1))
        wait_until(lambda: '"unfinished": 1' in watch.log.read_text())
        watch.process.send_signal(signal.SIGINT)
        assert watch.process.wait(TIMEOUT_SECONDS) == 130


@pytest.mark.anyio
async def test_a_backend_without_status_support_reports_no_groups() -> None:
    class Older:
        def __init__(self) -> None:
            backend = open_backend("memory://older")
            for name in ("name", "url", "capabilities", "storage", "publisher", "subscription", "dead_letters"):
                setattr(self, name, getattr(backend, name))

    app = Reliamq(Settings(), backend=Older())  # type: ignore[arg-type]
    app.topic("jobs", Job, groups=["g"])

    async with app:
        status = await app.status()

    assert (status.groups, status.undeclared, status.outbox) == (None, [], None)


@pytest.mark.full
def test_the_status_names_a_hanging_message_a_dead_letter_and_the_worker(
    broker: Broker, topic: str, tmp_path: Path
) -> None:
    service = Service(tmp_path, broker.url_with(partitions=2), topic, durability=broker.durability)
    (tmp_path / "stuck").touch()
    service.publish(Job(number=1, action="hang"), Job(number=2, action="reject"), Job(number=3))

    def settled(log: Path) -> list[dict]:
        """Return the statuses in which only the hanging message is left, and the dead letter has been counted."""
        lines = [line for line in log.read_text().split("\n")[:-1] if line.startswith("{")]
        groups = [json.loads(line)["groups"][0] for line in lines]
        counted = [group for group in groups if group["dead_letters"] or "dead_letters" not in group["estimates"]]
        return [group for group in counted if group["unfinished"] == 1]

    assert service.reliamq("status", TARGET, "--max-age", "0").returncode == 1
    with service.running("run"):
        wait_until(lambda: len(set(service.started())) == 3)
        # On Kafka, each refresh reads only a part of the dead letters, which include those of other tests
        with service.running("status", "--watch", "--json") as watch:
            wait_until(lambda: len(settled(watch.log)) > 1, 180)
            status = settled(watch.log)[-1]

    assert (status["dead_letters"], status["retrying"], status["oldest_seconds"] > 0) == (1, 0, True)
    assert [consumer["shares"] for consumer in status["members"]] == [[0, 1]]


@pytest.mark.anyio
@pytest.mark.xdist_group("redis")
async def test_an_overdue_non_blocking_retry_has_an_age(redis: RedisServers) -> None:
    stage = Stage(lambda: open_backend(redis.url, {"redis": {**redis.options, "partitions": 1}}))
    async with stage.member_for(stage.message(key=b"key")) as consumer:
        (delivery,) = await consumer.take(1)
        await consumer.settle(Retry(delivery, timedelta(hours=1), keep_order=False))
    async with stage.backend.status() as reader:
        (waiting,) = await reader.read([stage.spec()])
        with redis.client(redis.primary) as client:
            delayed = PartitionKeys(stage.topic, 0, "g").delayed
            client.zincrby(delayed, -2 * 3_600_000, client.zrange(delayed, 0, 0)[0])  # two hours pass
        (due,) = await reader.read([stage.spec()])

    assert (waiting.unfinished, waiting.retrying, waiting.oldest_seconds) == (1, 1, None)
    assert (due.unfinished, due.retrying, due.oldest_seconds > 3600) == (1, 0, True)


@pytest.mark.full
@pytest.mark.anyio
@pytest.mark.xdist_group("kafka")
async def test_a_kafka_group_without_offsets_lags_by_the_whole_topic(kafka: KafkaCluster) -> None:
    stage = Stage(lambda: open_backend(kafka.url, {"kafka": {**kafka.options, "partitions": 2}}))
    await stage.declare()
    await stage.publish(*stage.numbered(3))
    settings = read_settings(kafka.url, kafka.options)
    async with open_admin(settings) as admin:
        await GroupTable(admin, settings).add([DeclaredGroup(stage.topic, "forgotten", (0, 0), timedelta(days=7))])

    async with stage.backend.status() as reader:
        (status,) = await reader.read([stage.spec("forgotten")])

    assert (status.unfinished, status.oldest_seconds > 0) == (3, True)


@pytest.mark.full
def test_the_status_reports_that_no_relay_is_running(service):
    service.publish()
    assert "no relay" not in service.reliamq("status", TARGET).stdout

    service.add(Job(number=1))
    with open_sync_engine(service.settings["database"]) as engine, engine.begin() as connection:
        connection.execute(update(OutboxMessage).values(created_at=OutboxMessage.created_at - 60))

    assert "no relay is running" in service.reliamq("status", TARGET).stdout
