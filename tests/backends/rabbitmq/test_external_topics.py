"""Exchanges and queues of other applications (C13). tests/backends/all has the tests that all brokers share."""

from __future__ import annotations

import json
import os
import uuid
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import replace
from datetime import timedelta
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import aio_pika
import anyio
import pytest
from anyio.streams.buffered import BufferedByteReceiveStream

from reliamq import Delivery, InBody, InHeader, Plain, Reliamq, RetryAfter
from reliamq.spi import (
    Ack,
    BrokerUnavailable,
    ConfigurationError,
    Confirmation,
    Finding,
    Foreign,
    GroupSpec,
    InDoubt,
    Message,
    NotPermitted,
    Outcome,
    Rejection,
    RejectionReason,
    Retry,
    Severity,
    TopicSpec,
    return_topic,
)
from reliamq_rabbitmq.catalog.names import ROUTING_KEYS, group_exchange, partition_queue
from reliamq_rabbitmq.consuming.subscription import open_subscription
from reliamq_rabbitmq.publisher import open_publisher
from reliamq_rabbitmq.settings import RabbitmqSettings
from reliamq_rabbitmq.status import open_status
from reliamq_rabbitmq.storage import open_storage
from tests.backends.all.test_external_topics import book_through_kills, invoice
from tests.backends.rabbitmq.conftest import LEASE, deadline, delete_queue, drain, message, take
from tests.backends.rabbitmq.owner import QUORUM, RabbitmqOwner, open_owner, settings_of
from tests.backends.rabbitmq.test_audit import policy
from tests.support.broker_app import make_app, running_worker
from tests.support.brokers import on_rabbitmq
from tests.support.docs import titled
from tests.support.external_topics import Invoice, Record
from tests.support.installing import node_modules, program
from tests.support.servers.closed_port import CLOSED_ADDRESS
from tests.support.servers.rabbitmq import RabbitmqCluster
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("rabbitmq")]

PLAIN = Foreign(lambda raw: raw, plain=True)
AMQPLIB = "0.10.9"


@pytest.fixture
def name() -> str:
    return f"test-{uuid.uuid4()}"


@pytest.fixture
async def owner(rabbitmq: RabbitmqCluster, name: str) -> AsyncIterator[RabbitmqOwner]:
    async with open_owner(rabbitmq, name, arguments={}) as owner:
        yield owner


@pytest.fixture
def app(rabbitmq: RabbitmqCluster, tmp_path: Path) -> Reliamq:
    return make_app(on_rabbitmq(rabbitmq), tmp_path, partitions=1)


def spec(topic: str, external: Foreign = PLAIN, groups: str = "g") -> TopicSpec:
    """Return a topic with a group for each letter of `groups`."""
    return TopicSpec(topic, tuple(map(GroupSpec, groups)), foreign=external)


def on_queue(owner: RabbitmqOwner, external: Foreign = PLAIN) -> Foreign:
    return replace(external, queue=owner.queue.name)


async def declare_topics(settings: RabbitmqSettings, *topics: TopicSpec) -> None:
    async with open_storage(settings) as storage:
        assert not await storage.declare(topics)


async def audit(settings: RabbitmqSettings, topic: TopicSpec) -> Sequence[Finding]:
    """The findings that name the topic, its queue or its groups."""
    async with open_storage(settings) as storage:
        return [finding for finding in await storage.audit([topic]) if topic.name in finding.subject]


async def consume(settings: RabbitmqSettings, topic: str, count: int, external: Foreign = PLAIN) -> list[Message]:
    async with open_subscription(settings, topic, "g", LEASE, foreign={topic: external}) as consumer:
        taken = await take(consumer, count)
        await consumer.settle([Ack(delivery) for delivery in taken])
    return [delivery.message for delivery in taken]


async def send(settings: RabbitmqSettings, external: Foreign, *messages: Message) -> Sequence[Outcome]:
    async with open_publisher(settings, foreign={messages[0].topic: external}) as publisher:
        return await publisher.send(messages, deadline=deadline())


def reasons(outcomes: Sequence[Outcome]) -> list[object]:
    return [outcome.reason if isinstance(outcome, Rejection) else type(outcome) for outcome in outcomes]


# --- declaring --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("external", "groups", "expected"),
    [
        (PLAIN, "g", "has no exchange test-.*start the application"),
        (PLAIN, "", "has no exchange test-"),
        (replace(PLAIN, queue="it's"), "g", "the AMQP client allows"),
        (replace(PLAIN, queue="missing"), "g", "has no queue missing"),
        (replace(PLAIN, queue="missing"), "gh", "would compete for the messages of one queue"),
        (replace(PLAIN, routes=("x" * 256,)), "g", "routes of at most 255 bytes"),
        (replace(PLAIN, by_place=True), "g", r'InHeader\("message-id"\).*InBody.*generates an id'),
    ],
)
async def test_an_unusable_external_topic_is_refused_and_nothing_is_declared(
    rabbitmq: RabbitmqCluster, settings: RabbitmqSettings, name: str, external: Foreign, groups: str, expected: str
) -> None:
    with pytest.raises(ConfigurationError, match=expected):
        await declare_topics(settings, spec(name, external, groups))

    assert not rabbitmq.call(f"exchanges?page=1&disable_stats=true&name={name}")["items"]


async def test_an_auto_delete_queue_is_refused(
    rabbitmq: RabbitmqCluster, settings: RabbitmqSettings, owner: RabbitmqOwner, name: str
) -> None:
    temporary = await owner.queue.channel.declare_queue(f"{name}.temporary", durable=True, auto_delete=True)
    rabbitmq.synchronize()

    with pytest.raises(ConfigurationError, match="auto-delete"):
        await declare_topics(settings, spec(name, replace(PLAIN, queue=temporary.name)))


async def test_a_message_for_a_queue_keeps_its_routing_key_as_a_header(
    settings: RabbitmqSettings, owner: RabbitmqOwner
) -> None:
    await send(settings, on_queue(owner), message(owner.topic, "1", headers={"routing-key": "paid"}))

    assert [record.headers for record in await owner.read()] == [{"routing-key": "paid"}]


@pytest.mark.full
async def test_a_stream_and_a_group_with_several_queues_are_refused(
    rabbitmq: RabbitmqCluster, settings: RabbitmqSettings, name: str, topic: str
) -> None:
    async with open_owner(rabbitmq, name, arguments={"x-queue-type": "stream"}) as owner:
        with pytest.raises(ConfigurationError, match="has the type stream"):
            await declare_topics(settings, spec(name, on_queue(owner)))
    with pytest.raises(ConfigurationError, match="has several queues"):
        await declare_topics(settings, spec(topic))


@pytest.mark.full
async def test_a_direct_exchange_needs_routes_and_an_unknown_exchange_type_is_reported(
    rabbitmq: RabbitmqCluster, settings: RabbitmqSettings, name: str
) -> None:
    without_management = settings.model_copy(update={"management_url": f"http://{CLOSED_ADDRESS}"})
    async with open_owner(rabbitmq, name, "direct", {}) as owner:
        with pytest.raises(ConfigurationError, match=r"type direct.*routes="):
            await declare_topics(settings, spec(name))
        await declare_topics(without_management, spec(name))
        (finding,) = await audit(without_management, spec(name))
        await declare_topics(settings, spec(name, replace(PLAIN, routes=("a", "b"))))
        await owner.write([Record(key.encode(), key) for key in "acb"])

    assert (finding.severity, finding.promise, "nothing arrives" in finding.fix) == (Severity.UNSEEN, "C13", True)
    assert [incoming.body for incoming in await consume(settings, name, 2)] == [b"a", b"b"]


@pytest.mark.full
@pytest.mark.parametrize("kind", ["fanout", "headers"])
async def test_an_exchange_that_ignores_routes_delivers_everything_and_is_reported(
    rabbitmq: RabbitmqCluster, settings: RabbitmqSettings, name: str, kind: str
) -> None:
    async with open_owner(rabbitmq, name, kind, {}) as owner:
        await declare_topics(settings, routed := spec(name, replace(PLAIN, routes=("a",))))
        await owner.write([Record(b"1", "b", {"any": "header"})])

    assert [incoming.body for incoming in await consume(settings, name, 1)] == [b"1"]
    assert [(finding.setting, finding.promise) for finding in await audit(settings, routed)] == [("routes", "C13")]


@pytest.mark.full
async def test_a_predeclared_exchange_is_bound_with_its_routes(settings: RabbitmqSettings, name: str) -> None:
    external = replace(PLAIN, routes=(f"{name}.*",))
    await declare_topics(settings, spec("amq.topic", external))

    outcomes = await send(settings, external, message("amq.topic", "1", f"{name}.a"), message("amq.topic", "2", name))

    assert reasons(outcomes) == [Confirmation, RejectionReason.UNROUTABLE]
    assert [incoming.body for incoming in await consume(settings, "amq.topic", 1)] == [b"1"]


@pytest.mark.full
async def test_the_audit_reports_missing_and_obsolete_routes(settings: RabbitmqSettings, owner: RabbitmqOwner) -> None:
    await declare_topics(settings, before := spec(owner.topic, replace(PLAIN, routes=("old.*",))))
    assert await audit(settings, before) == []

    found = await audit(settings, spec(owner.topic, replace(PLAIN, routes=("new.*",))))

    assert [(finding.severity, finding.found) for finding in found] == [
        (Severity.LOSES, f"missing: {group_exchange(owner.topic, 'g')} by new.*"),
        (Severity.NOTE, "old.*"),
    ]


# --- receiving --------------------------------------------------------------------------------------------------------


@pytest.mark.full
async def test_messages_keep_their_order_across_routing_keys_and_count_as_backlog(
    settings: RabbitmqSettings, owner: RabbitmqOwner
) -> None:
    """C3: also with routing keys that resemble reliamq's own."""
    keys = [*ROUTING_KEYS[::9], "", "é", "x" * 255, "invoice.sent"]
    await declare_topics(settings, spec(owner.topic))
    await owner.write([Record(b"", key) for key in keys])

    async with open_status(settings) as status:

        async def counts_all() -> bool:
            return [group.unfinished for group in await status.read([spec(owner.topic)])] == [len(keys)]

        await eventually(counts_all)

    assert [incoming.key for incoming in await consume(settings, owner.topic, len(keys))] == [
        key.encode() or None for key in keys
    ]


@pytest.mark.full
async def test_a_plain_message_keeps_its_headers_properties_and_id_across_deliveries(
    settings: RabbitmqSettings, owner: RabbitmqOwner
) -> None:
    await declare_topics(settings, spec(owner.topic))
    headers = {"long": "x" * 5000, "type": "header", "table": {"a": [1, True]}, "bytes": bytearray(b"\xff"), "n": 7}
    sent = aio_pika.Message(b"{}", headers=headers, message_id="m", type="property", correlation_id="c")
    await owner.exchange.publish(sent, "a.b")

    async with open_subscription(settings, owner.topic, "g", LEASE, foreign={owner.topic: PLAIN}) as consumer:
        (first,) = await take(consumer, 1)
    (second,) = await consume(settings, owner.topic, 1)

    assert (second.type, second.id, second.key) == ("", first.message.id, b"a.b")
    texts = {"long": "x" * 5000, "type": "header", "table": '{"a": [1, true]}', "bytes": r"\xff", "n": "7"}
    assert second.headers == texts | {"routing-key": "a.b", "message-id": "m", "correlation-id": "c", "priority": "0"}


@pytest.mark.full
async def test_a_binary_event_may_use_the_jms_prefix_and_its_key_defaults_to_the_routing_key(
    settings: RabbitmqSettings, owner: RabbitmqOwner
) -> None:
    events = replace(PLAIN, plain=False)
    attributes = {f"cloudEvents_{name}": text for name, text in {"id": "1", "type": "T", "source": "/s"}.items()}
    await declare_topics(settings, spec(owner.topic, events))
    await owner.write([Record(b"", "r", attributes), Record(b"", "r", attributes | {"cloudEvents_partitionkey": "p"})])

    found = await consume(settings, owner.topic, 2, events)

    assert [(record.type, record.id, record.key) for record in found] == [("T", "/s 1", b"r"), ("T", "/s 1", b"p")]


@pytest.mark.full
async def test_attempts_are_kept_for_the_next_worker_although_each_delivery_gets_a_new_id(
    settings: RabbitmqSettings, owner: RabbitmqOwner
) -> None:
    """C4: on an external classic queue."""
    external = on_queue(owner, replace(PLAIN, read=lambda raw: replace(raw, id=str(uuid.uuid4()))))
    await declare_topics(settings, spec(owner.topic, external))
    await owner.write([invoice(1)])

    for failures in range(2):
        async with open_subscription(settings, owner.topic, "g", LEASE, foreign={owner.topic: external}) as consumer:
            (delivery,) = await take(consumer, 1)
            assert (delivery.failures, delivery.position) == (failures, owner.queue.name)
            await consumer.settle([Retry(delivery, timedelta(0), keep_order=True)])


@pytest.mark.full
@pytest.mark.parametrize(
    ("bodies", "new_id"),
    [
        pytest.param([b"placed", b"paid"], lambda: "1", id="the same id"),
        pytest.param([b"tick", b"tick"], lambda: str(uuid.uuid4()), id="the same body"),
    ],
)
async def test_a_message_requeued_by_another_consumer_is_not_mistaken_for_a_held_message(
    settings: RabbitmqSettings, owner: RabbitmqOwner, bodies: list[bytes], new_id: Callable[[], str]
) -> None:
    """C1"""
    external = on_queue(owner, replace(PLAIN, read=lambda raw: replace(raw, id=new_id())))
    await declare_topics(settings, spec(owner.topic, external))
    await owner.write([Record(body, "") for body in bodies])
    held_by_owner = await owner.queue.get(timeout=TIMEOUT_SECONDS)

    async with open_subscription(settings, owner.topic, "g", LEASE, foreign={owner.topic: external}) as consumer:
        taken = await take(consumer, 1)
        await held_by_owner.nack(requeue=True)
        taken += await take(consumer, 1)

    assert [delivery.message.body for delivery in taken] == bodies[::-1]


@pytest.mark.soak
async def test_a_worker_declares_its_own_deleted_queue_again_but_never_an_external_queue(
    rabbitmq: RabbitmqCluster, settings: RabbitmqSettings, owner: RabbitmqOwner, name: str
) -> None:
    await declare_topics(settings, spec(name), spec(f"{name}-queue", on_queue(owner)))
    for queue in (partition_queue(name, "g", 0), owner.queue.name):
        await delete_queue(rabbitmq, queue)

    async with open_subscription(settings, name, "g", LEASE, foreign={name: PLAIN}) as consumer:

        async def write_and_receive() -> Sequence[Delivery]:
            await owner.write([invoice(1)])
            return await consumer.receive(1, max_bytes=1000, wait=timedelta(seconds=0.2))

        await eventually(write_and_receive)
    external = {f"{name}-queue": on_queue(owner)}
    async with open_subscription(settings, f"{name}-queue", "g", LEASE, foreign=external) as consumer:
        with pytest.raises(BrokerUnavailable, match=f"no queue '{owner.queue.name}'"):
            await take(consumer, 1)


# --- external queues --------------------------------------------------------------------------------------------------


@pytest.mark.full
@pytest.mark.parametrize(
    ("arguments", "risks"),
    [
        pytest.param(
            {"x-message-ttl": 600_000, "x-max-length": 1000},
            {"type", "single-active-consumer", "message-ttl", "max-length"},
            id="classic",
        ),
        pytest.param(
            {**QUORUM, "x-single-active-consumer": True, "x-delivery-limit": 9},
            {"delivery-limit"},
            id="quorum",
            marks=pytest.mark.full,
        ),
    ],
)
async def test_an_application_consumes_an_external_queue_and_logs_its_risks_at_startup(
    rabbitmq: RabbitmqCluster,
    app: Reliamq,
    name: str,
    arguments: dict[str, Any],
    risks: set[str],
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with open_owner(rabbitmq, name, arguments=arguments) as owner:
        before = await owner.settings()
        seen = list[int]()
        invoices = app.topic(f"{name}-in", Invoice, external=Plain(id=InBody("number"), queue=owner.queue.name))

        @app.handler(invoices, group="g", effects="repeatable")
        async def book(invoice: Invoice) -> None:
            seen.append(invoice.number)

        await owner.write([invoice(1), invoice(2)])
        async with app, running_worker(app):
            await invoices.publish(Invoice(number=3, account="ada"))
            await eventually(lambda: sorted(seen) == [1, 2, 3])

        assert (await owner.read(), await owner.settings()) == ([], before)
    warnings = [record.getMessage() for record in caplog.records if record.levelname == "WARNING"]
    assert {warning.split()[2] for warning in warnings if warning.startswith(f"queue {owner.queue.name}:")} == risks
    assert invoices.name in {group.topic for group in (await app.status()).groups or ()}


async def test_a_policy_that_drops_messages_from_an_external_queue_is_a_risk(
    rabbitmq: RabbitmqCluster, settings: RabbitmqSettings, owner: RabbitmqOwner
) -> None:
    await declare_topics(settings, joined := spec(owner.topic, on_queue(owner)))
    with policy(rabbitmq, owner.queue.name, {"expires": 600_000}, to="all"):
        (found,) = [finding for finding in await audit(settings, joined) if finding.setting == "expires"]

    assert (found.severity, found.promise) == (Severity.RISKS, "C13")
    assert found.subject.startswith(f"queue {owner.queue.name} under policy")


@pytest.mark.soak
async def test_a_long_retry_leaves_an_external_queue_and_is_redelivered(app: Reliamq, owner: RabbitmqOwner) -> None:
    """C6"""
    invoices = app.topic(owner.topic, Invoice, external=Plain(id=InBody("number"), queue=owner.queue.name))
    seen = []

    @app.handler(invoices, group="g", effects="repeatable")
    async def book(invoice: Invoice, delivery: Delivery) -> None:
        if (invoice.number, delivery.attempt) == (1, 1):
            raise RetryAfter(timedelta(seconds=32))
        seen.append((delivery.message.topic, delivery.message.id, delivery.attempt))

    await owner.write([invoice(1), invoice(2)])
    async with app:
        async with running_worker(app):
            await eventually(lambda: len(seen) == 1)
        assert await owner.read() == []
        async with running_worker(app):
            await eventually(lambda: len(seen) == 2, 120)

    assert seen == [(owner.topic, "2", 1), (owner.topic, "1", 2)]


# --- publishing -------------------------------------------------------------------------------------------------------


async def test_a_plain_message_is_persistent_has_its_properties_and_keeps_its_order_over_routing_keys(
    settings: RabbitmqSettings, owner: RabbitmqOwner
) -> None:
    """P1 P3: no group of reliamq is needed."""
    properties = {"message-id": "m", "type": "t", "correlation-id": "c", "reply-to": "r", "app-id": "a"}
    first = message(owner.topic, "1", headers={**properties, "routing-key": "z", "note": "n"})
    second = message(owner.topic, "2")

    assert reasons(await send(settings, PLAIN, first, second)) == [Confirmation] * 2

    assert await owner.read() == [Record(b"1", "z", {"note": "n"}), Record(b"2", "k")]
    assert [
        (
            incoming.message_id,
            incoming.type,
            incoming.correlation_id,
            incoming.reply_to,
            incoming.app_id,
            incoming.delivery_mode,
            incoming.content_type,
        )
        for incoming in owner.received
    ] == [(*"mtcra", 2, "application/json"), (second.id, None, None, None, None, 2, "application/json")]


async def test_only_unroutable_messages_are_rejected_even_if_ids_resemble_sequence_numbers(
    rabbitmq: RabbitmqCluster, settings: RabbitmqSettings, name: str
) -> None:
    """P2: the queue is bound with the key `#` alone."""
    routes = [("2", "#"), ("1", "é"), ("1", "#"), ("twice", "none"), ("twice", "none")]
    async with open_owner(rabbitmq, name, "direct", {}) as owner:
        batch = [message(name, route, id=id, headers={"routing-key": route}) for id, route in routes]
        found = reasons(await send(settings, PLAIN, *batch))
        assert [record.body for record in await owner.read()] == [b"#", b"#"]

    assert found[:3] == [Confirmation, RejectionReason.UNROUTABLE, Confirmation]
    assert set(found[3:]) <= {InDoubt, RejectionReason.UNROUTABLE}


async def test_invalid_and_unroutable_external_messages_are_rejected_individually(
    settings: RabbitmqSettings, owner: RabbitmqOwner
) -> None:
    """P2"""
    good = message(owner.topic, "good")
    wrong = [replace(good, key=b"\xff"), replace(good, key=b"k" * 256), replace(good, headers={"CC": "ada"})]
    wrong.append(replace(good, headers={"type": "t" * 256}))

    assert reasons(await send(settings, PLAIN, *wrong, good)) == [*[RejectionReason.INVALID] * 4, Confirmation]
    for external, expected in (
        (PLAIN, "exchange missing does not exist"),
        (replace(PLAIN, queue="missing"), "queue missing does not exist"),
    ):
        (outcome,) = await send(settings, external, message("missing", ""))
        assert isinstance(outcome, Rejection)
        assert (outcome.reason, expected in outcome.detail) == (RejectionReason.UNROUTABLE, True)


@pytest.mark.full
async def test_a_message_for_one_group_never_reaches_the_external_application(
    settings: RabbitmqSettings, owner: RabbitmqOwner
) -> None:
    """C5: the dead letter of a long retry whose queue was deleted does not record that its topic is external."""
    await declare_topics(settings, TopicSpec(return_topic(owner.topic), (GroupSpec("g"),)))

    assert reasons(await send(settings, PLAIN, message(owner.topic, "1", only_group="g"))) == [Confirmation]

    assert [incoming.body for incoming in await drain(settings, return_topic(owner.topic), 1, idle=0)] == [b"1"]
    assert await owner.read() == []


# --- the manual's client ----------------------------------------------------------------------------------------------


@pytest.mark.full
@pytest.mark.usefixtures("version")
async def test_the_manuals_client_exchanges_messages_with_an_application_that_has_the_documented_permissions(
    rabbitmq: RabbitmqCluster, owner: RabbitmqOwner, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    client: dict[str, Any] = {}
    exec(titled("brokers/rabbitmq.md", "shop_client.py"), client)  # noqa: S102  # code from the manual
    seen = list[str]()
    own_names = rf"g@(reliamq\.again\.)?{owner.topic}.*|reliamq\..*"
    own = rf"^({own_names}|amq\.default)$"
    with_exchange = rf"^({own_names}|amq\.default|{owner.topic})$"

    def app_of(user: str) -> Reliamq:
        url = rabbitmq.url_as(user)
        app = make_app(on_rabbitmq(rabbitmq), tmp_path, partitions=1, url=url)
        plain = Plain(id=InHeader("message-id"), type=InHeader("type"))
        invoices = app.topic(owner.topic, Invoice, key=lambda invoice: invoice.account, external=plain)

        @app.handler(invoices, group="g", effects="repeatable")
        async def book(invoice: Invoice, delivery: Delivery) -> None:
            seen.append(delivery.message.id)

        return app

    with rabbitmq.user(configure=own, write=own, read=own) as user, pytest.raises(NotPermitted, match="read access"):
        await app_of(user).declare()
    with rabbitmq.user(configure=own, write=own, read=with_exchange) as user:
        await app_of(user).declare()
    with rabbitmq.user(configure=r"^reliamq\..*$", write=with_exchange, read=own) as user:
        async with (app := app_of(user)), running_worker(app):
            await app.topics[owner.topic].publish(Invoice(number=2, account="bob"), id="i-2")
            await client["write"](owner.exchange)
            await eventually(lambda: sorted(seen) == ["i-1", "i-2"])
    await client["read"](owner.queue)

    assert 'bob i-2 Invoice {"number":2,"account":"bob"}\n' in capsys.readouterr().out


# --- a program in another language ------------------------------------------------------------------------------------


@pytest.mark.soak
async def test_a_node_application_is_unaffected_while_killed_workers_handle_its_messages_once_and_in_order(
    rabbitmq: RabbitmqCluster, name: str, tmp_path: Path
) -> None:
    """C2 C3 I1: it publishes while they are killed, and the messages of a key have different routing keys."""
    count = 1500
    variables = os.environ | {"NODE_PATH": str(node_modules("amqplib", AMQPLIB))}
    script = Path(__file__).with_name("owner.js")
    command = [program("node", "node"), str(script), rabbitmq.amqp_url(), name, str(count)]
    owner: Any = SimpleNamespace(topic=name, plain_options={})
    async with await anyio.open_process(command, env=variables, stderr=None) as node:
        assert node.stdin is not None
        assert node.stdout is not None
        lines = BufferedByteReceiveStream(node.stdout)
        feed = partial(node.stdin.send, b"go\n")
        assert await lines.receive_until(b"\n", 100) == b"ready"
        before = settings_of(rabbitmq, name, f"{name}.theirs")
        booked = await book_through_kills(on_rabbitmq(rabbitmq), owner, tmp_path, 5, count, feed)
        await node.stdin.aclose()
        consumed = json.loads(await lines.receive_until(b"\n", 1 << 20))

    assert sorted(booked, key=lambda number: number % 7) == sorted(range(count), key=lambda number: number % 7)
    assert (consumed, settings_of(rabbitmq, name, f"{name}.theirs")) == (list(range(count)), before)
