"""C13: exchanges and queues that other programs have declared.  What holds on every broker is in tests/backends/all."""

from __future__ import annotations

import json
import os
import time
import uuid
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import replace
from datetime import timedelta
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from urllib.parse import quote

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
    Subscription,
    TopicSpec,
    return_topic,
)
from reliamq_rabbitmq.catalog.names import ROUTING_KEYS, group_exchange, share_queue
from reliamq_rabbitmq.consuming.subscription import open_subscription
from reliamq_rabbitmq.publisher import open_publisher
from reliamq_rabbitmq.settings import RabbitmqSettings
from reliamq_rabbitmq.status import open_status
from reliamq_rabbitmq.storage import open_storage
from tests.backends.all.test_foreign_topics import book_through_kills, invoice
from tests.backends.rabbitmq.conftest import amqp_url, delete_queue, drain, message, on_rabbitmq
from tests.backends.rabbitmq.owner import QUORUM, RabbitmqOwner, open_owner, settings_of
from tests.backends.rabbitmq.test_audit import policy
from tests.support.broker_app import make_app, running_worker
from tests.support.docs import titled
from tests.support.external_topics import Invoice, Record
from tests.support.installing import node_modules, program
from tests.support.servers.rabbitmq import PASSWORD, RabbitmqCluster
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("rabbitmq")]

PLAIN = Foreign(lambda raw: raw, plain=True)
LEASE = timedelta(seconds=30)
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


def spec(topic: str, foreign: Foreign = PLAIN, groups: str = "g") -> TopicSpec:
    """groups: a letter for each."""
    return TopicSpec(topic, tuple(map(GroupSpec, groups)), foreign=foreign)


def on_queue(owner: RabbitmqOwner, foreign: Foreign = PLAIN) -> Foreign:
    return replace(foreign, queue=owner.queue.name)


async def join(settings: RabbitmqSettings, *topics: TopicSpec) -> None:
    async with open_storage(settings) as storage:
        assert not await storage.declare(topics)


async def audit(settings: RabbitmqSettings, topic: TopicSpec) -> Sequence[Finding]:
    """The findings that name the topic, its queue or its groups."""
    async with open_storage(settings) as storage:
        return [one for one in await storage.audit([topic]) if topic.name in one.subject]


async def take(member: Subscription, count: int) -> list[Delivery]:
    taken: list[Delivery] = []
    with anyio.fail_after(60):
        while len(taken) < count:
            taken += await member.receive(1000, max_bytes=1 << 30, wait=timedelta(seconds=1))
    return taken


async def received(settings: RabbitmqSettings, topic: str, count: int, foreign: Foreign = PLAIN) -> list[Message]:
    async with open_subscription(settings, topic, "g", LEASE, foreign={topic: foreign}) as member:
        taken = await take(member, count)
        await member.settle([Ack(one) for one in taken])
    return [one.message for one in taken]


async def send(settings: RabbitmqSettings, foreign: Foreign, *messages: Message) -> Sequence[Outcome]:
    async with open_publisher(settings, foreign={messages[0].topic: foreign}) as publisher:
        return await publisher.send(messages, deadline=time.monotonic() + 30)


def reasons(outcomes: Sequence[Outcome]) -> list[object]:
    return [one.reason if isinstance(one, Rejection) else type(one) for one in outcomes]


# --- declaring --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("foreign", "groups", "words"),
    [
        (PLAIN, "g", "has no exchange test-.*start the application"),
        (PLAIN, "", "has no exchange test-"),
        (replace(PLAIN, queue="nobody's"), "g", "the AMQP client allows"),
        (replace(PLAIN, queue="nobodys"), "g", "has no queue nobodys"),
        (replace(PLAIN, queue="nobodys"), "gh", "would compete for the messages of one queue"),
        (replace(PLAIN, routes=("x" * 256,)), "g", "routes of at most 255 bytes"),
        (replace(PLAIN, by_place=True), "g", r'InHeader\("message-id"\).*InBody.*generates an id'),
    ],
)
async def test_what_cannot_work_is_refused_with_what_to_do_and_nothing_is_declared(
    rabbitmq: RabbitmqCluster, settings: RabbitmqSettings, name: str, foreign: Foreign, groups: str, words: str
) -> None:
    with pytest.raises(ConfigurationError, match=words):
        await join(settings, spec(name, foreign, groups))

    assert not rabbitmq.call(f"exchanges?page=1&disable_stats=true&name={name}")["items"]


async def test_a_queue_that_a_leaving_worker_would_delete_is_refused(
    settings: RabbitmqSettings, owner: RabbitmqOwner, name: str
) -> None:
    fleeting = await owner.queue.channel.declare_queue(f"{name}.fleeting", durable=True, auto_delete=True)

    with pytest.raises(ConfigurationError, match="auto-delete"):
        await join(settings, spec(name, replace(PLAIN, queue=fleeting.name)))


async def test_a_message_for_a_queue_keeps_its_routing_key_as_a_header(
    settings: RabbitmqSettings, owner: RabbitmqOwner
) -> None:
    await send(settings, on_queue(owner), message(owner.topic, "1", headers={"routing-key": "paid"}))

    assert [one.headers for one in await owner.read()] == [{"routing-key": "paid"}]


async def test_a_stream_and_a_group_with_several_queues_are_refused(
    rabbitmq: RabbitmqCluster, settings: RabbitmqSettings, name: str, topic: str
) -> None:
    async with open_owner(rabbitmq, name, arguments={"x-queue-type": "stream"}) as owner:
        with pytest.raises(ConfigurationError, match="has the type stream"):
            await join(settings, spec(name, on_queue(owner)))
    with pytest.raises(ConfigurationError, match="has several queues"):
        await join(settings, spec(topic))


async def test_a_direct_exchange_needs_routes_and_where_its_type_cannot_be_seen_the_start_says_so(
    rabbitmq: RabbitmqCluster, settings: RabbitmqSettings, name: str, closed: str
) -> None:
    blind = settings.model_copy(update={"management_url": f"http://{closed}"})
    async with open_owner(rabbitmq, name, "direct", {}) as owner:
        with pytest.raises(ConfigurationError, match=r"type direct.*routes="):
            await join(settings, spec(name))
        await join(blind, spec(name))
        (finding,) = await audit(blind, spec(name))
        await join(settings, spec(name, replace(PLAIN, routes=("a", "b"))))
        await owner.write([Record(key.encode(), key) for key in "acb"])

    assert (finding.severity, finding.promise, "nothing arrives" in finding.fix) == (Severity.UNSEEN, "C13", True)
    assert [one.body for one in await received(settings, name, 2)] == [b"a", b"b"]


@pytest.mark.parametrize("kind", ["fanout", "headers"])
async def test_an_exchange_that_has_no_use_for_routes_gives_everything_and_the_audit_says_so(
    rabbitmq: RabbitmqCluster, settings: RabbitmqSettings, name: str, kind: str
) -> None:
    async with open_owner(rabbitmq, name, kind, {}) as owner:
        await join(settings, routed := spec(name, replace(PLAIN, routes=("a",))))
        await owner.write([Record(b"1", "b", {"any": "header"})])

    assert [one.body for one in await received(settings, name, 1)] == [b"1"]
    assert [(one.setting, one.promise) for one in await audit(settings, routed)] == [("routes", "C13")]


async def test_an_exchange_of_rabbitmq_itself_is_joined_with_its_routes(settings: RabbitmqSettings, name: str) -> None:
    foreign = replace(PLAIN, routes=(f"{name}.*",))
    await join(settings, spec("amq.topic", foreign))

    outcomes = await send(settings, foreign, message("amq.topic", "1", f"{name}.a"), message("amq.topic", "2", name))

    assert reasons(outcomes) == [Confirmation, RejectionReason.UNROUTABLE]
    assert [one.body for one in await received(settings, "amq.topic", 1)] == [b"1"]


async def test_the_audit_finds_a_route_that_is_not_bound_and_one_that_is_left_over(
    settings: RabbitmqSettings, owner: RabbitmqOwner
) -> None:
    await join(settings, before := spec(owner.topic, replace(PLAIN, routes=("old.*",))))
    assert await audit(settings, before) == []

    found = await audit(settings, spec(owner.topic, replace(PLAIN, routes=("new.*",))))

    assert [(one.severity, one.found) for one in found] == [
        (Severity.LOSES, f"missing: {group_exchange(owner.topic, 'g')} by new.*"),
        (Severity.NOTE, "old.*"),
    ]


# --- receiving --------------------------------------------------------------------------------------------------------


async def test_messages_keep_their_order_whatever_their_routing_keys_and_the_status_counts_them(
    settings: RabbitmqSettings, owner: RabbitmqOwner
) -> None:
    """C3: also those that look like reliamq's own."""
    keys = [*ROUTING_KEYS[::9], "", "é", "x" * 255, "invoice.sent"]
    await join(settings, spec(owner.topic))
    await owner.write([Record(b"", key) for key in keys])

    async with open_status(settings) as status:
        with anyio.fail_after(60):
            while [one.unfinished for one in await status.read([spec(owner.topic)])] != [len(keys)]:
                await anyio.sleep(0.1)

    assert [one.key for one in await received(settings, owner.topic, len(keys))] == [k.encode() or None for k in keys]


async def test_a_plain_message_has_its_whole_headers_and_its_properties_and_one_id_in_all_deliveries(
    settings: RabbitmqSettings, owner: RabbitmqOwner
) -> None:
    await join(settings, spec(owner.topic))
    headers = {"long": "x" * 5000, "type": "header", "table": {"a": [1, True]}, "bytes": bytearray(b"\xff"), "n": 7}
    sent = aio_pika.Message(b"{}", headers=headers, message_id="m", type="property", correlation_id="c")
    await owner.exchange.publish(sent, "a.b")

    async with open_subscription(settings, owner.topic, "g", LEASE, foreign={owner.topic: PLAIN}) as member:
        (first,) = await take(member, 1)
    (second,) = await received(settings, owner.topic, 1)

    assert (second.type, second.id, second.key) == ("", first.message.id, b"a.b")
    texts = {"long": "x" * 5000, "type": "header", "table": '{"a": [1, true]}', "bytes": r"\xff", "n": "7"}
    assert second.headers == texts | {"routing-key": "a.b", "message-id": "m", "correlation-id": "c", "priority": "0"}


async def test_a_binary_event_may_have_the_prefix_of_jms_and_has_its_routing_key_if_it_names_no_key(
    settings: RabbitmqSettings, owner: RabbitmqOwner
) -> None:
    events = replace(PLAIN, plain=False)
    attributes = {f"cloudEvents_{name}": text for name, text in {"id": "1", "type": "T", "source": "/s"}.items()}
    await join(settings, spec(owner.topic, events))
    await owner.write([Record(b"", "r", attributes), Record(b"", "r", attributes | {"cloudEvents_partitionkey": "p"})])

    found = await received(settings, owner.topic, 2, events)

    assert [(one.type, one.id, one.key) for one in found] == [("T", "/s 1", b"r"), ("T", "/s 1", b"p")]


async def test_attempts_are_kept_for_the_next_worker_although_each_delivery_gets_a_new_id(
    settings: RabbitmqSettings, owner: RabbitmqOwner
) -> None:
    """C4: on a classic queue of the other program."""
    foreign = on_queue(owner, replace(PLAIN, read=lambda raw: replace(raw, id=str(uuid.uuid4()))))
    await join(settings, spec(owner.topic, foreign))
    await owner.write([invoice(1)])

    for failures in range(2):
        async with open_subscription(settings, owner.topic, "g", LEASE, foreign={owner.topic: foreign}) as member:
            (delivery,) = await take(member, 1)
            assert (delivery.failures, delivery.position) == (failures, owner.queue.name)
            await member.settle([Retry(delivery, timedelta(0), keep_order=True)])


@pytest.mark.parametrize(
    ("bodies", "new_id"),
    [
        pytest.param([b"placed", b"paid"], lambda: "1", id="the same id"),
        pytest.param([b"tick", b"tick"], lambda: str(uuid.uuid4()), id="the same body"),
    ],
)
async def test_a_message_that_another_consumer_gives_back_is_not_taken_for_one_that_the_worker_has(
    settings: RabbitmqSettings, owner: RabbitmqOwner, bodies: list[bytes], new_id: Callable[[], str]
) -> None:
    """C1"""
    foreign = on_queue(owner, replace(PLAIN, read=lambda raw: replace(raw, id=new_id())))
    await join(settings, spec(owner.topic, foreign))
    await owner.write([Record(body, "") for body in bodies])
    theirs = await owner.queue.get()

    async with open_subscription(settings, owner.topic, "g", LEASE, foreign={owner.topic: foreign}) as member:
        taken = await take(member, 1)
        await theirs.nack(requeue=True)
        taken += await take(member, 1)

    assert [one.message.body for one in taken] == bodies[::-1]


@pytest.mark.soak
async def test_a_worker_declares_its_own_deleted_queue_again_and_never_that_of_the_other_program(
    rabbitmq: RabbitmqCluster, settings: RabbitmqSettings, owner: RabbitmqOwner, name: str
) -> None:
    await join(settings, spec(name), spec(f"{name}-queue", on_queue(owner)))
    for queue in (share_queue(name, "g", 0), owner.queue.name):
        await delete_queue(rabbitmq, queue)

    async with open_subscription(settings, name, "g", LEASE, foreign={name: PLAIN}) as member:
        with anyio.fail_after(60):
            while not await member.receive(1, max_bytes=1000, wait=timedelta(seconds=0.2)):
                await owner.write([invoice(1)])
    foreign = {f"{name}-queue": on_queue(owner)}
    async with open_subscription(settings, f"{name}-queue", "g", LEASE, foreign=foreign) as member:
        with pytest.raises(BrokerUnavailable, match=f"no queue '{owner.queue.name}'"):
            await take(member, 1)


# --- a queue of the other program -------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("arguments", "risks"),
    [
        pytest.param(
            {"x-message-ttl": 600_000, "x-max-length": 1000},
            {"type", "single-active-consumer", "message-ttl", "max-length"},
            id="classic",
        ),
        pytest.param(
            {**QUORUM, "x-single-active-consumer": True, "x-delivery-limit": 9}, {"delivery-limit"}, id="quorum"
        ),
    ],
)
async def test_an_application_works_on_the_queue_of_another_program_and_its_start_names_what_it_cannot_promise(
    rabbitmq: RabbitmqCluster,
    app: Reliamq,
    name: str,
    arguments: dict[str, Any],
    risks: set[str],
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with open_owner(rabbitmq, name, arguments=arguments) as owner:
        before, seen = await owner.settings(), list[int]()
        invoices = app.topic(f"{name}-in", Invoice, external=Plain(id=InBody("number"), queue=owner.queue.name))

        @app.handler(invoices, group="g", effects="repeatable")
        async def book(invoice: Invoice) -> None:
            seen.append(invoice.number)

        await owner.write([invoice(1), invoice(2)])
        async with app, running_worker(app):
            await invoices.publish(Invoice(number=3, account="ada"))
            await eventually(lambda: sorted(seen) == [1, 2, 3])

        assert (await owner.read(), await owner.settings()) == ([], before)
    warnings = [one.getMessage() for one in caplog.records if one.levelname == "WARNING"]
    assert {one.split()[2] for one in warnings if one.startswith(f"queue {owner.queue.name}:")} == risks
    assert invoices.name in {one.topic for one in (await app.status()).groups or ()}


async def test_a_policy_that_removes_messages_from_the_queue_of_another_program_is_a_risk(
    rabbitmq: RabbitmqCluster, settings: RabbitmqSettings, owner: RabbitmqOwner
) -> None:
    await join(settings, joined := spec(owner.topic, on_queue(owner)))
    with policy(rabbitmq, owner.queue.name, {"expires": 600_000}, to="all"):
        (found,) = [one for one in await audit(settings, joined) if one.setting == "expires"]

    assert (found.severity, found.promise) == (Severity.RISKS, "C13")
    assert found.subject.startswith(f"queue {owner.queue.name} under policy")


@pytest.mark.soak
async def test_a_long_retry_leaves_the_queue_of_another_program_and_comes_again(
    app: Reliamq, owner: RabbitmqOwner
) -> None:
    """C6"""
    invoices, seen = app.topic(owner.topic, Invoice, external=Plain(id=InBody("number"), queue=owner.queue.name)), []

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
        (one.message_id, one.type, one.correlation_id, one.reply_to, one.app_id, one.delivery_mode, one.content_type)
        for one in owner.got
    ] == [(*"mtcra", 2, "application/json"), (second.id, None, None, None, None, 2, "application/json")]


async def test_only_the_message_that_no_queue_receives_is_rejected_even_if_ids_look_like_numbers_of_attempts(
    rabbitmq: RabbitmqCluster, settings: RabbitmqSettings, name: str
) -> None:
    """P2: the queue is bound with the key ``#`` alone."""
    routes = [("2", "#"), ("1", "é"), ("1", "#"), ("twice", "none"), ("twice", "none")]
    async with open_owner(rabbitmq, name, "direct", {}) as owner:
        batch = [message(name, route, id=id, headers={"routing-key": route}) for id, route in routes]
        found = reasons(await send(settings, PLAIN, *batch))
        assert [one.body for one in await owner.read()] == [b"#", b"#"]

    assert found[:3] == [Confirmation, RejectionReason.UNROUTABLE, Confirmation]
    assert set(found[3:]) <= {InDoubt, RejectionReason.UNROUTABLE}


async def test_a_message_that_cannot_reach_the_other_program_is_rejected_alone(
    settings: RabbitmqSettings, owner: RabbitmqOwner
) -> None:
    """P2"""
    good = message(owner.topic, "good")
    wrong = [replace(good, key=b"\xff"), replace(good, key=b"k" * 256), replace(good, headers={"CC": "ada"})]
    wrong.append(replace(good, headers={"type": "t" * 256}))

    assert reasons(await send(settings, PLAIN, *wrong, good)) == [*[RejectionReason.INVALID] * 4, Confirmation]
    for foreign, words in (
        (PLAIN, "exchange missing does not exist"),
        (replace(PLAIN, queue="missing"), "queue missing does not exist"),
    ):
        (outcome,) = await send(settings, foreign, message("missing", ""))
        assert isinstance(outcome, Rejection)
        assert (outcome.reason, words in outcome.detail) == (RejectionReason.UNROUTABLE, True)


async def test_a_message_for_one_group_never_reaches_the_other_program(
    settings: RabbitmqSettings, owner: RabbitmqOwner
) -> None:
    """C5: the dead letter of a long retry whose queue was deleted does not say that its topic is foreign."""
    await join(settings, TopicSpec(return_topic(owner.topic), (GroupSpec("g"),)))

    assert reasons(await send(settings, PLAIN, message(owner.topic, "1", only_group="g"))) == [Confirmation]

    assert [one.body for one in await drain(settings, return_topic(owner.topic), 1, idle=0)] == [b"1"]
    assert await owner.read() == []


# --- as the manual says -----------------------------------------------------------------------------------------------


async def test_the_plain_client_of_the_manual_and_an_application_with_its_rights_read_one_another(
    rabbitmq: RabbitmqCluster, owner: RabbitmqOwner, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    client: dict[str, Any] = {}
    exec(titled("brokers/rabbitmq.md", "shop_client.py"), client)  # noqa: S102  # the manual's
    seen, ours = list[str](), rf"g@(reliamq\.again\.)?{owner.topic}.*|reliamq\..*"
    own, with_exchange = rf"^({ours}|amq\.default)$", rf"^({ours}|amq\.default|{owner.topic})$"

    def app_of(user: str) -> Reliamq:
        url = f"rabbitmq://{user}:{quote(PASSWORD, safe='')}@{','.join(rabbitmq.addresses)}"
        app = make_app(on_rabbitmq(rabbitmq), tmp_path, partitions=1, url=url)
        plain = Plain(id=InHeader("message-id"), type=InHeader("type"))
        invoices = app.topic(owner.topic, Invoice, key=lambda one: one.account, external=plain)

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
async def test_a_program_in_node_notices_nothing_while_killed_workers_handle_its_messages_once_and_in_order(
    rabbitmq: RabbitmqCluster, name: str, tmp_path: Path
) -> None:
    """C2 C3 I1: it publishes while they are killed, and the messages of a key have different routing keys."""
    count, variables = 1500, os.environ | {"NODE_PATH": str(node_modules("amqplib", AMQPLIB))}
    script = Path(__file__).with_name("owner.js")
    command = [program("node", "node"), str(script), amqp_url(rabbitmq), name, str(count)]
    owner: Any = SimpleNamespace(topic=name, plain_options={})
    async with await anyio.open_process(command, env=variables, stderr=None) as node:
        assert node.stdin is not None
        assert node.stdout is not None
        lines, feed = BufferedByteReceiveStream(node.stdout), partial(node.stdin.send, b"go\n")
        assert await lines.receive_until(b"\n", 100) == b"ready"
        before = settings_of(rabbitmq, name, f"{name}.theirs")
        booked = await book_through_kills(on_rabbitmq(rabbitmq), owner, tmp_path, 5, count, feed)
        await node.stdin.aclose()
        got = json.loads(await lines.receive_until(b"\n", 1 << 20))

    assert sorted(booked, key=lambda number: number % 7) == sorted(range(count), key=lambda number: number % 7)
    assert (got, settings_of(rabbitmq, name, f"{name}.theirs")) == (list(range(count)), before)
