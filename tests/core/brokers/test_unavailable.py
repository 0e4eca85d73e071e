"""An unavailable broker stops only its topics."""

from __future__ import annotations

import json
from datetime import timedelta
from pathlib import Path

import pytest

from reliamq import DeadLetter, Plain, Rejected, Unconfirmed
from reliamq.parts.closing import running_beside
from reliamq.spi import Severity
from reliamq.telemetry.registry import metrics_registry
from tests.core.brokers.conftest import ProxiedRedis, Shop, order, serving
from tests.support.broker_app import Order
from tests.support.docs import reliamq
from tests.support.servers.closed_port import CLOSED_ADDRESS
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio
SOON = timedelta(seconds=0.3)


@pytest.mark.server
async def test_a_broker_that_is_down_at_startup_is_used_when_it_recovers(tmp_path: Path, remote: ProxiedRedis) -> None:
    shop = Shop(tmp_path, remote.url)
    remote.proxy.refuse()
    async with serving(shop.app):
        with pytest.raises(Rejected, match="broker 'legacy'"):
            await shop.remote.publish(order(99))
        await shop.add(range(-1, 20), "remote", "local")
        await eventually(lambda: shop.handled["local"] == list(range(20)))
        await shop.wait_for_dead_letters("local")
        reason = "topic 'remote', group 'g': it has not read the broker's metadata yet [metadata-unread]"
        await eventually(lambda: shop.app.health().not_ready == (reason,))
        assert shop.app.health().live

        remote.proxy.heal()

        await eventually(lambda: shop.handled["remote"] == list(range(20)) and shop.app.health().ready)
        await shop.wait_for_dead_letters("local", "remote")


@pytest.mark.full
@pytest.mark.parametrize("fault", ["refuse", pytest.param("blackhole", marks=pytest.mark.soak)])
@pytest.mark.server
async def test_a_worker_and_a_relay_stop_cleanly_although_a_broker_was_never_reachable(
    tmp_path: Path, remote: ProxiedRedis, fault: str
) -> None:
    shop = Shop(tmp_path, remote.url)
    getattr(remote.proxy, fault)()
    async with serving(shop.app):
        await shop.add(range(1), "remote", "local")
        await eventually(lambda: shop.handled["local"] == [0])

    assert shop.handled["remote"] == []


@pytest.mark.parametrize("fault", ["refuse", pytest.param("blackhole", marks=pytest.mark.soak)])
@pytest.mark.server
@pytest.mark.full
async def test_other_topics_continue_while_a_broker_is_down_and_nothing_is_lost(
    tmp_path: Path, remote: ProxiedRedis, fault: str
) -> None:
    shop = Shop(tmp_path, remote.url, relay={"batch": 50, "lease": "6s", "attempts": 1}, publisher={"in_flight": 1})
    async with serving(shop.app):
        await shop.remote.publish(order(0))
        await eventually(lambda: shop.handled["remote"] == [0])

        getattr(remote.proxy, fault)()

        with pytest.raises((Rejected, Unconfirmed)):
            await shop.remote.publish(order(0), deadline=SOON)
        await shop.local.publish(order(0))
        await shop.add(range(1, 200), "remote")  # more than a claim holds
        await shop.add(range(200, 300), "remote", "local")
        await shop.add(range(-1, 0), "local")
        await shop.wait_for_dead_letters("local")
        assert shop.handled["local"] == [0, *range(200, 300)]

        remote.proxy.heal()

        await eventually(lambda: list(dict.fromkeys(shop.handled["remote"])) == list(range(300)))


@pytest.mark.server
@pytest.mark.full
async def test_a_broker_that_recovers_but_is_not_durable_is_not_used(
    tmp_path: Path, remote: ProxiedRedis, caplog: pytest.LogCaptureFixture
) -> None:
    lenient = Shop(tmp_path, remote.url)
    async with lenient.app:
        await lenient.remote.publish(order(1))
    shop = Shop(tmp_path, remote.url, remote_durability=None)
    remote.proxy.refuse()
    async with serving(shop.app):
        await shop.add(range(2, 3), "remote")

        remote.proxy.heal()

        # The application's publisher, the relay and the group each log it
        await eventually(lambda: caplog.text.count("'legacy' cannot be used: the broker would lose messages") == 3)
        with pytest.raises(Rejected, match="would lose messages"):
            await shop.remote.publish(order(3))
        await shop.add(range(1), "local")
        await eventually(lambda: shop.handled["local"] == [0])

    assert shop.handled["remote"] == []
    assert [group.unfinished for group in (await shop.app.status()).groups or () if group.topic == "remote"] == [1]


@pytest.mark.server
@pytest.mark.full
async def test_missing_replicas_are_a_warning_and_a_permanent_fault_is_an_error(
    tmp_path: Path, remote: ProxiedRedis, caplog: pytest.LogCaptureFixture
) -> None:
    def levels() -> list[str]:
        return [record.levelname for record in caplog.records if "'legacy' cannot be used" in record.getMessage()]

    async with Shop(tmp_path, remote.url, remote_durability=None).app:
        await eventually(lambda: levels() == ["WARNING"])
        remote.server("CONFIG SET", "appendonly", "no")
        await eventually(lambda: levels() == ["WARNING", "ERROR"])


@pytest.mark.server
async def test_status_audit_and_gauges_cover_the_other_brokers_and_name_the_unavailable_one(
    tmp_path: Path, remote: ProxiedRedis
) -> None:
    def up() -> dict[str, float]:
        series = metrics_registry.read().items()
        return {labels[0][1]: values[0] for (name, labels), values in series if name == "reliamq.broker.up"}

    shop = Shop(tmp_path, remote.url)
    remote.proxy.refuse()
    async with shop.app, running_beside(shop.app.watch()):
        await eventually(lambda: up() == {"default": 1, "legacy": 0})
        status = await shop.app.status()
        findings = await shop.app.audit()
        assert shop.app.health().ready

    assert ([group.topic for group in status.groups or ()], list(status.away), status.undeclared) == (
        ["local"],
        ["legacy"],
        [],
    )
    assert [finding.severity for finding in findings if finding.subject == "broker 'legacy'"] == [Severity.UNSEEN]


@pytest.mark.full
@pytest.mark.server
async def test_an_external_topic_and_its_return_topic_are_on_their_broker(tmp_path: Path, remote: ProxiedRedis) -> None:
    shop = Shop(tmp_path, remote.url)
    seen = list[int]()
    remote.server("XADD", "external", "*", "data", order(7).model_dump_json())
    plain = Plain(body_field="data")
    external = shop.app.topic("external", Order, external=plain, broker="legacy", durability="development")

    @shop.app.handler(external, group="g", effects="repeatable")
    async def handle(order: Order) -> None:
        seen.append(order.number)
        if len(seen) == 1:
            raise DeadLetter("not yet")

    async with serving(shop.app):
        await shop.wait_for_dead_letters("external")
        async with shop.app.dead_letters() as queue:
            await queue.replay(await queue.list())
        await eventually(lambda: seen == [7, 7])
        await external.publish(order(8))
        await shop.add(range(9, 10), "external")
        await eventually(lambda: seen == [7, 7, 8, 9])

    assert remote.server("XLEN", "external") == 3


APPLICATION = """
from reliamq import Reliamq
from pydantic import BaseModel

class Order(BaseModel):
    number: int

app, without_topics = Reliamq(), Reliamq()
app.topic("local", Order, groups=["g"])
app.topic("remote", Order, groups=["g"], broker="legacy")
"""


@pytest.mark.full
def test_commands_work_on_the_other_brokers_and_name_the_unavailable_one(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(APPLICATION)
    (tmp_path / "order").write_text('{"number": 1}')
    urls = f'broker = "embedded:///local.db"\nbrokers.legacy = "redis://ada:hunter2@{CLOSED_ADDRESS}"'
    (tmp_path / "reliamq.toml").write_text(urls)

    def run(line: str) -> tuple[int, str]:
        done = reliamq(tmp_path, *line.split())
        assert "hunter2" not in done.stdout + done.stderr
        return done.returncode, done.stdout + done.stderr

    assert run("publish local --file order --app shop:app")[0] == 0
    assert run("publish remote --file order --app shop:app")[0] == 2
    status = json.loads(run("status shop:app --json")[1])
    assert ([group["unfinished"] for group in status["groups"]], list(status["away"])) == ([1], ["legacy"])
    for line, code, expected in [
        ("status shop:app --max-age 1h", 1, "broker legacy: its groups are omitted"),
        ("audit shop:app", 0, "broker 'legacy': it could not be audited"),
        ("audit", 0, "broker 'legacy': it could not be audited"),
        ("dead-letters list --app shop:app", 0, "skipping the dead letters on broker 'legacy'"),
        ("dead-letters list --app shop:app --topic remote", 2, "broker 'legacy'"),
        ("relay shop:without_topics", 2, "declares no topics"),
    ]:
        done = run(line)
        assert (done[0], expected in done[1]) == (code, True), done
    assert "legacy" not in run("audit --broker embedded:///local.db")[1]
