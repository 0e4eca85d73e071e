"""A broker that is away stops only its topics."""

from __future__ import annotations

import json
from datetime import timedelta
from pathlib import Path

import pytest

from reliamq import DeadLetter, Plain, Rejected, Unconfirmed
from reliamq.parts.closing import running_beside
from reliamq.spi import Severity
from reliamq.telemetry.registry import metrics_registry
from tests.core.brokers.conftest import Far, Shop, order, serving
from tests.support.broker_app import Order
from tests.support.docs import reliamq
from tests.support.servers.closed_port import CLOSED_ADDRESS
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio
SOON = timedelta(seconds=0.3)


@pytest.mark.server
async def test_a_broker_that_is_away_at_the_start_is_used_when_it_comes(tmp_path: Path, far: Far) -> None:
    shop = Shop(tmp_path, far.url)
    far.proxy.refuse()
    async with serving(shop.app):
        with pytest.raises(Rejected, match="broker 'legacy'"):
            await shop.far.publish(order(99))
        await shop.add(range(-1, 20), "far", "near")
        await eventually(lambda: shop.handled["near"] == list(range(20)))
        await shop.until_dead("near")
        await eventually(lambda: shop.app.health().not_ready == ("topic 'far', group 'g': it is not in its group",))
        assert shop.app.health().live

        far.proxy.heal()

        await eventually(lambda: shop.handled["far"] == list(range(20)) and shop.app.health().ready)
        await shop.until_dead("near", "far")


@pytest.mark.parametrize("fault", ["refuse", pytest.param("blackhole", marks=pytest.mark.soak)])
@pytest.mark.server
async def test_a_worker_and_a_relay_stop_cleanly_although_a_broker_never_came(
    tmp_path: Path, far: Far, fault: str
) -> None:
    shop = Shop(tmp_path, far.url)
    getattr(far.proxy, fault)()
    async with serving(shop.app):
        await shop.add(range(1), "far", "near")
        await eventually(lambda: shop.handled["near"] == [0])

    assert shop.handled["far"] == []


@pytest.mark.parametrize("fault", ["refuse", pytest.param("blackhole", marks=pytest.mark.soak)])
@pytest.mark.server
async def test_the_other_topics_go_on_while_a_broker_is_gone_and_nothing_is_lost(
    tmp_path: Path, far: Far, fault: str
) -> None:
    shop = Shop(tmp_path, far.url, relay={"batch": 50, "lease": "2s", "attempts": 1}, publisher={"in_flight": 1})
    async with serving(shop.app):
        await shop.far.publish(order(0))
        await eventually(lambda: shop.handled["far"] == [0])

        getattr(far.proxy, fault)()

        with pytest.raises((Rejected, Unconfirmed)):
            await shop.far.publish(order(0), deadline=SOON)
        await shop.near.publish(order(0))
        await shop.add(range(1, 200), "far")  # more than a claim holds
        await shop.add(range(200, 300), "far", "near")
        await shop.add(range(-1, 0), "near")
        await shop.until_dead("near")
        assert shop.handled["near"] == [0, *range(200, 300)]

        far.proxy.heal()

        await eventually(lambda: list(dict.fromkeys(shop.handled["far"])) == list(range(300)))


@pytest.mark.server
async def test_a_broker_that_comes_late_and_is_not_durable_gets_no_message_and_gives_none(
    tmp_path: Path, far: Far, caplog: pytest.LogCaptureFixture
) -> None:
    lenient = Shop(tmp_path, far.url)
    async with lenient.app:
        await lenient.far.publish(order(1))
    shop = Shop(tmp_path, far.url, far_durability=None)
    far.proxy.refuse()
    async with serving(shop.app):
        await shop.add(range(2, 3), "far")

        far.proxy.heal()

        # The application's publisher, the relay and the group each say it
        await eventually(lambda: caplog.text.count("'legacy' cannot be used: the broker would lose messages") == 3)
        with pytest.raises(Rejected, match="would lose messages"):
            await shop.far.publish(order(3))
        await shop.add(range(1), "near")
        await eventually(lambda: shop.handled["near"] == [0])

    assert shop.handled["far"] == []
    assert [one.unfinished for one in (await shop.app.status()).groups or () if one.topic == "far"] == [1]


@pytest.mark.server
async def test_it_is_an_error_when_a_broker_that_lacked_replicas_gets_a_fault_that_people_must_mend(
    tmp_path: Path, far: Far, caplog: pytest.LogCaptureFixture
) -> None:
    def levels() -> list[str]:
        return [one.levelname for one in caplog.records if "'legacy' cannot be used" in one.getMessage()]

    async with Shop(tmp_path, far.url, far_durability=None).app:
        await eventually(lambda: levels() == ["WARNING"])
        far.server("CONFIG SET", "appendonly", "no")
        await eventually(lambda: levels() == ["WARNING", "ERROR"])


@pytest.mark.server
async def test_status_audit_and_gauges_tell_of_the_others_and_name_the_one_that_is_away(
    tmp_path: Path, far: Far
) -> None:
    def up() -> dict[str, float]:
        series = metrics_registry.read().items()
        return {labels[0][1]: values[0] for (name, labels), values in series if name == "reliamq.broker.up"}

    shop = Shop(tmp_path, far.url)
    far.proxy.refuse()
    async with shop.app, running_beside(shop.app.watch()):
        await eventually(lambda: up() == {"default": 1, "legacy": 0})
        status, findings = await shop.app.status(), await shop.app.audit()
        assert shop.app.health().ready

    assert ([one.topic for one in status.groups or ()], list(status.away), status.undeclared) == (
        ["near"],
        ["legacy"],
        [],
    )
    assert [one.severity for one in findings if one.subject == "broker 'legacy'"] == [Severity.UNSEEN]


@pytest.mark.server
async def test_a_foreign_topic_and_its_return_topic_are_on_their_broker(tmp_path: Path, far: Far) -> None:
    shop, seen = Shop(tmp_path, far.url), list[int]()
    far.server("XADD", "theirs", "*", "data", order(7).model_dump_json())
    plain = Plain(body_field="data")
    theirs = shop.app.topic("theirs", Order, external=plain, broker="legacy", durability="development")

    @shop.app.handler(theirs, group="g", effects="repeatable")
    async def handle(one: Order) -> None:
        seen.append(one.number)
        if len(seen) == 1:
            raise DeadLetter("not yet")

    async with serving(shop.app):
        await shop.until_dead("theirs")
        async with shop.app.dead_letters() as desk:
            await desk.replay(await desk.list())
        await eventually(lambda: seen == [7, 7])
        await theirs.publish(order(8))
        await shop.add(range(9, 10), "theirs")
        await eventually(lambda: seen == [7, 7, 8, 9])

    assert far.server("XLEN", "theirs") == 3


APPLICATION = """
from reliamq import Reliamq
from pydantic import BaseModel

class Order(BaseModel):
    number: int

app, without_topics = Reliamq(), Reliamq()
app.topic("near", Order, groups=["g"])
app.topic("far", Order, groups=["g"], broker="legacy")
"""


def test_the_commands_work_on_the_other_brokers_and_name_the_one_that_is_away(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(APPLICATION)
    (tmp_path / "order").write_text('{"number": 1}')
    urls = f'broker = "embedded:///near.db"\nbrokers.legacy = "redis://ada:hunter2@{CLOSED_ADDRESS}"'
    (tmp_path / "reliamq.toml").write_text(urls)

    def run(line: str) -> tuple[int, str]:
        done = reliamq(tmp_path, *line.split())
        assert "hunter2" not in done.stdout + done.stderr
        return done.returncode, done.stdout + done.stderr

    assert run("publish near --file order --app shop:app")[0] == 0
    assert run("publish far --file order --app shop:app")[0] == 2
    status = json.loads(run("status shop:app --json")[1])
    assert ([one["unfinished"] for one in status["groups"]], list(status["away"])) == ([1], ["legacy"])
    for line, code, said in [
        ("status shop:app --max-age 1h", 1, "broker legacy: its groups are omitted"),
        ("audit shop:app", 0, "broker 'legacy': durability is unknown"),
        ("audit", 0, "broker 'legacy': durability is unknown"),
        ("dead-letters list --app shop:app", 0, "skipping the dead letters on broker 'legacy'"),
        ("dead-letters list --app shop:app --topic far", 2, "broker 'legacy'"),
        ("relay shop:without_topics", 2, "declares no topics"),
    ]:
        done = run(line)
        assert (done[0], said in done[1]) == (code, True), done
    assert "legacy" not in run("audit --broker embedded:///near.db")[1]
