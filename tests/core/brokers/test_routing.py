"""Each topic is on the broker that it names."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from reliamq import ConfigurationError, DurabilityError, Reliamq, Topic, Unroutable, outbox
from reliamq.backends import open_backend
from reliamq.settings import Settings, load_settings
from reliamq.spi import Durability
from reliamq.telemetry import names
from reliamq.telemetry.registry import metrics_registry
from tests.core.brokers.conftest import ProxiedRedis, Shop, order, serving
from tests.support.broker_app import Order
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio


async def groups_on(url: str) -> list[str]:
    """Return which of the shop's topics a broker has."""
    app = Reliamq(Settings(broker=url))
    for name in ("local", "remote"):
        app.topic(name, Order, groups=["g"])
    return [group.topic for group in (await app.status()).groups or ()]


@pytest.mark.full
async def test_messages_and_dead_letters_are_on_the_broker_of_their_topic(tmp_path: Path) -> None:
    shop = Shop(tmp_path, f"embedded:///{tmp_path}/remote.db")
    async with serving(shop.app):
        await shop.local.publish(order(0))
        await shop.remote.publish(order(1))
        await shop.add(range(2, 4), "local", "remote")
        await shop.add(range(-1, 0), "local", "remote")
        await shop.wait_for_dead_letters("local", "remote")
        async with shop.app.dead_letters() as queue:
            assert await queue.replay(await queue.list(topic="remote")) == 1
            await shop.wait_for_dead_letters("local", "remote")
            assert await queue.drop(await queue.list()) == 2

    assert shop.handled == {"local": [0, 2, 3], "remote": [1, 2, 3]}
    assert await groups_on(f"embedded:///{tmp_path}/local.db") == ["local"]
    assert await groups_on(f"embedded:///{tmp_path}/remote.db") == ["remote"]


@pytest.mark.full
@pytest.mark.server
async def test_the_metrics_of_worker_and_relay_name_the_backend_of_each_topic(
    tmp_path: Path, remote: ProxiedRedis, monkeypatch: pytest.MonkeyPatch
) -> None:
    def systems(metric: names.Metric) -> set[tuple[str, str]]:
        counted = [
            dict(labels)
            for (name, labels), values in metrics_registry.read().items()
            if name == metric.name and values[0]
        ]
        return {(labels[names.TOPIC], labels[names.SYSTEM]) for labels in counted}

    monkeypatch.setattr(metrics_registry, "enabled", True)
    monkeypatch.setattr(metrics_registry, "_series", {})
    shop = Shop(tmp_path, remote.url)
    async with serving(shop.app):
        await shop.add(range(1), "local", "remote")
        await eventually(lambda: shop.handled == {"local": [0], "remote": [0]})

    assert systems(names.SENT) == systems(names.CONSUMED) == {("local", "embedded"), ("remote", "redis")}


async def test_an_application_without_topics_does_not_claim_that_there_are_no_dead_letters() -> None:
    async with Reliamq(Settings(brokers={"a": "memory://a"})).dead_letters() as queue:
        with pytest.raises(ConfigurationError, match="several brokers and no topics"):
            await queue.list()


@pytest.mark.full
@pytest.mark.usefixtures("virtual_time")
async def test_the_row_of_an_unknown_topic_waits_and_goes_to_no_broker(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    shop = Shop(tmp_path, f"embedded:///{tmp_path}/remote.db")
    other = Topic("other", Order)
    async with serving(shop.app):
        async with shop.app.transaction() as session:
            outbox.add(session, other, order(1))
        await eventually(lambda: "no topic 'other'" in caplog.text)
        await shop.add(range(3), "local")
        await eventually(lambda: shop.handled["local"] == [0, 1, 2])
        with pytest.raises(Unroutable, match="no topic 'other'"):
            await shop.app.publish(other.message(order(1)))

    rows = (await shop.app.status()).outbox
    assert rows is not None
    assert (rows.waiting, rows.retrying, rows.parked) == (1, 0, 0)


@pytest.mark.full
@pytest.mark.server
async def test_each_broker_must_offer_the_default_durability_of_its_backend(
    tmp_path: Path, remote: ProxiedRedis
) -> None:
    shop = Shop(tmp_path, remote.url, remote_durability=None)
    remote.server("CONFIG SET", "appendonly", "no")

    assert [group.durability for group in shop.app.specs()] == [Durability.FSYNCED, Durability.REPLICATED]
    with pytest.raises(DurabilityError, match="broker 'legacy'"):
        await shop.app.__aenter__()
    assert not shop.app.is_open


async def test_an_explicit_backend_gets_every_topic() -> None:
    app = Reliamq(Settings(brokers={"other": "memory://other"}), backend=open_backend("memory://given"))
    topic = app.topic("orders", Order, groups=["g"], broker="unknown")

    async with app:
        await topic.publish(order(1))
        assert [group.unfinished for group in (await app.status()).groups or ()] == [1]


@pytest.mark.parametrize(
    ("settings", "name", "expected"),
    [
        ({"brokers": {"a": "memory://a", "b": "memory://b"}}, "c", "no broker 'c' .* there are a, b"),
        ({"broker": "memory://a"}, "c", "no broker 'c' .* there are default"),
        ({}, "c", "no broker 'c' .* there are none"),
        ({"brokers": {"a": "memory://a"}}, None, "topic 'orders' names no broker"),
        ({"brokers": {"a": "nothing://a"}}, "a", "no backend serves 'nothing://'"),
    ],
)
async def test_a_topic_without_a_broker_is_refused_at_the_start(
    settings: dict[str, Any], name: str | None, expected: str
) -> None:
    app = Reliamq(load_settings(**settings))
    app.topic("orders", Order, broker=name)

    with pytest.raises(ConfigurationError, match=expected):
        await app.__aenter__()


def test_a_name_is_unique_among_the_topics_of_all_brokers() -> None:
    app = Reliamq()
    app.topic("orders", Order, broker="a")

    with pytest.raises(ConfigurationError, match="two topics named 'orders'"):
        app.topic("orders", Order, broker="b")


def test_brokers_come_from_the_environment_and_the_file_and_show_no_secret(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "reliamq.toml").write_text('[brokers]\nlegacy = "memory://a"\neu_west = "memory://b"')
    monkeypatch.setenv("RELIAMQ_BROKERS__LEGACY", "redis://ada:hunter2@127.0.0.1:1\n")
    app = Reliamq(Settings())

    assert app.settings.brokers == {"legacy": "redis://ada:hunter2@127.0.0.1:1", "eu_west": "memory://b"}
    assert "hunter2" not in f"{app!r} {app.settings!r} {app.settings} {app.backend.url} {app!r}"


@pytest.mark.parametrize(
    ("brokers", "expected"),
    [
        ({"a": "ada:hunter2@host"}, "'brokers.a' in code is not a URL"),
        ({"a": 5}, "'brokers.a' in code must be text"),
        ({"default": "memory://"}, "is reserved for the setting 'broker'"),
        ({"Old-One": "memory://"}, "has 'Old-One' as a name"),
        ({"redis://ada:hunter2@host": "memory://"}, "has a URL as a name"),
        ({"redis://ada:hunter2@host": "legacy"}, "has a URL as a name"),
        ({"ada:hunter2@host": "memory://"}, "has a URL as a name"),
        ({"a": "embedded:///shop.db"}, "the same file"),
        ("redis://ada:hunter2@host", "'brokers' in code is a section"),
    ],
)
def test_a_wrong_setting_is_named_without_its_secret(brokers: object, expected: str) -> None:
    with pytest.raises(ConfigurationError, match=expected) as refused:
        load_settings(brokers=brokers, database="sqlite:///shop.db")

    assert "hunter2" not in str(refused.value)
