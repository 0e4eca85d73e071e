"""The live audit: a healthy topic passes, and each unsafe value is its finding with what to do about it (S2, S3).

What the shared cluster cannot be without being broken, as with a node that is away, is planted into the answers of its
management API.
"""

from __future__ import annotations

import json
import logging
import re
import shlex
import threading
import time
import uuid
from collections.abc import AsyncIterator, Callable, Collection, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import anyio
import httpx
import pytest
from pydantic import BaseModel

from reliamq import DurabilityError, Reliamq
from reliamq.settings import Settings
from reliamq.spi import Confirmation, Durability, Finding, GroupSpec, Severity, TopicSpec
from reliamq_rabbitmq.audit.checker import Checker
from reliamq_rabbitmq.audit.management import OperatorPolicy, Resource
from reliamq_rabbitmq.audit.values import TopologySnapshot
from reliamq_rabbitmq.catalog.names import DELAYS_OVER, DESTINATION_HEADER, quorum_arguments, routing_key, shared_queues
from reliamq_rabbitmq.publisher import open_publisher
from reliamq_rabbitmq.settings import RabbitmqSettings, read_settings
from reliamq_rabbitmq.storage import open_storage
from reliamq_rabbitmq.wire.channel import Channel
from reliamq_rabbitmq.wire.connection import open_connection, temporary_channel
from tests.backends.rabbitmq.conftest import declare, drain, message
from tests.support.servers.rabbitmq import PASSWORD, USER, RabbitmqCluster

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("rabbitmq")]

LOSES, RISKS, NOTE, UNSEEN = Severity.LOSES, Severity.RISKS, Severity.NOTE, Severity.UNSEEN
GROUPS = (GroupSpec("g"),)
Found = set[tuple[Severity, str, str]]
"""Severity, setting and what was found."""


def asking(settings: RabbitmqSettings, address: str) -> RabbitmqSettings:
    """With another management API."""
    return settings.model_copy(update={"management_url": address})


async def declared(settings: RabbitmqSettings, count: int = 1) -> list[TopicSpec]:
    """Topics with the group g."""
    return [TopicSpec(await declare(settings, "g"), GROUPS) for _ in range(count)]


@asynccontextmanager
async def amqp(settings: RabbitmqSettings) -> AsyncIterator[Channel]:
    """For what nobody but an operator would do."""
    async with open_connection(settings, "operator") as connection, temporary_channel(connection, settings) as channel:
        yield channel


async def audited(settings: RabbitmqSettings, *specs: TopicSpec) -> Sequence[Finding]:
    async with open_storage(settings) as storage:
        return await storage.audit(specs)


async def found_on(settings: RabbitmqSettings, topic: str, **spec: Any) -> list[Finding]:
    """What the audit says about this topic."""
    found = await audited(settings, TopicSpec(topic, **{"groups": GROUPS, **spec}))
    return [finding for finding in found if topic in finding.subject]


def said(findings: Collection[Finding]) -> Found:
    return {(finding.severity, finding.setting, finding.found) for finding in findings}


def run(rabbitmq: RabbitmqCluster, fix: str) -> None:
    """The commands of a fix, as somebody would paste them."""
    for command in re.findall(r"(rabbitmq(?:ctl|-queues) .*?)(?:; | && |$)", fix):
        script, *arguments = shlex.split(command)
        rabbitmq.control(rabbitmq.nodes[0], "--script-name", script, *arguments)


# --- the live cluster -------------------------------------------------------------------------------------------------


async def test_a_healthy_cluster_and_topic_give_nothing_that_loses(
    rabbitmq: RabbitmqCluster, settings: RabbitmqSettings, topic: str
) -> None:
    """With the dead letters and the ladder of delays, as far as other tests have made them."""
    expected = {
        (RISKS, "disk_free_limit", "50000000"),  # as it is by default
        (NOTE, "tls", "off"),
        (UNSEEN, "consumer_timeout", "not reported"),
        (UNSEEN, "cluster_partition_handling", "not reported"),
        *({(RISKS, "version", "4.0.5")} if rabbitmq.version == (4, 0) else ()),
    }
    with anyio.fail_after(60):  # a node that has just started tells nothing of its limits for some seconds
        while said(found := await audited(settings, TopicSpec(topic, GROUPS))) != expected:
            assert not [finding for finding in found if finding.severity is LOSES or topic in finding.subject]
            await anyio.sleep(0.5)
    assert said(await audited(settings)) == expected


async def damage(channel: Channel, topic: str) -> None:
    """Whatever can be wrong side by side."""
    lane, group = f"g@{topic}/0", f"g@{topic}"
    await channel.queue_delete(f"{topic}/facts")
    await channel.queue_delete(f"{group}/1/ledger")
    await channel.queue_delete(f"{group}/2")
    await channel.exchange_delete(f"{group}/members")
    await channel.exchange_unbind(f"{group}/sorting", topic)
    await channel.exchange_bind("amq.fanout", topic)
    await channel.queue_unbind(f"{group}/3", group, "1.1.#")
    await channel.queue_bind(lane, group, "1.0.#")
    await channel.queue_unbind(lane, DELAYS_OVER, arguments={"x-match": "all", DESTINATION_HEADER: lane})
    await channel.exchange_declare(f"half@{topic}", exchange_type="topic", durable=True)


async def test_whatever_is_missing_or_bound_otherwise_is_named(settings: RabbitmqSettings) -> None:
    settings = settings.model_copy(update={"lanes": 4})
    damaged, without_group, unbound, hidden, other = specs = await declared(settings, 5)
    async with amqp(settings) as channel:
        await damage(channel, damaged.name)
        await channel.exchange_delete(f"g@{without_group.name}")
        await channel.exchange_unbind(f"g@{unbound.name}", unbound.name)
        await channel.exchange_unbind(f"g@{hidden.name}", hidden.name)
        await channel.exchange_bind("amq.fanout", hidden.name)
        await channel.exchange_delete(other.name)
        await channel.exchange_declare(
            other.name, exchange_type="direct", arguments={"alternate-exchange": "amq.fanout"}
        )
    findings = await audited(settings, *specs)
    found = {spec: said([finding for finding in findings if spec.name in finding.subject]) for spec in specs}

    lane = f"g@{damaged.name}"
    assert found[damaged] == {
        (LOSES, "facts", "missing"),
        (LOSES, "missing queues", f"{lane}/1/ledger, {lane}/2"),
        (LOSES, "missing bindings", f"{lane}/3 by 1.1.#"),
        (RISKS, "members exchange", "missing"),
        (RISKS, "binding for other routing keys", "none"),
        (RISKS, "other bindings", f"{lane}/0 by 1.0.#"),
        (RISKS, "queues without late retries", f"{lane}/0"),
        (RISKS, "binding", "none, and this application does not use the group"),
        (NOTE, "other bindings", "amq.fanout"),
    }
    assert found[without_group] == {(LOSES, "declaration", "missing"), (RISKS, "groups", "none bound")}
    assert found[unbound] == {(LOSES, "binding", "none"), (RISKS, "groups", "none bound")}
    strangers = "none bound, but other queues or exchanges are"
    assert found[hidden] == {(LOSES, "binding", "none"), (LOSES, "groups", strangers)}
    assert found[other] == {
        (LOSES, "type", "direct"),
        (LOSES, "durable", "false"),
        (RISKS, "alternate-exchange", "amq.fanout"),
        (RISKS, "binding for other routing keys", "none"),
        (LOSES, "binding", "none"),
        (RISKS, "groups", "none bound"),
    }


async def test_asking_for_a_topic_makes_nothing(
    rabbitmq: RabbitmqCluster, settings: RabbitmqSettings, closed: str
) -> None:
    topic = f"audit-{uuid.uuid4()}"
    for management in (rabbitmq.management_url, f"http://{closed}", rabbitmq.management_url):
        findings = await found_on(asking(settings, management), topic)
        assert said(findings) == {(RISKS, "declaration", "missing")}
        assert "app.declare()" in findings[0].fix


async def replaced(settings: RabbitmqSettings, topic: str, **declaration: Any) -> None:
    """As when somebody made the second queue of the group anew by hand, with the bindings that it had."""
    queue = f"g@{topic}/1"
    async with amqp(settings) as channel:
        await channel.queue_delete(queue)
        await channel.queue_declare(queue, **declaration)
        await channel.queue_bind(queue, f"g@{topic}", "1.#")
        await channel.queue_bind(queue, DELAYS_OVER, arguments={"x-match": "all", DESTINATION_HEADER: queue})


LIMITED = {"x-queue-type": "quorum", "x-delivery-limit": 5, "x-max-length": 10}
DECLARATIONS: list[tuple[dict[str, Any], Found, str]] = [
    ({"durable": True}, {(LOSES, "type", "classic")}, "x-overflow is none"),
    (
        {"auto_delete": True},
        {(LOSES, "type", "classic"), (LOSES, "durable", "false"), (LOSES, "auto_delete", "true")},
        "durable is false",
    ),
    (
        {"durable": True, "arguments": LIMITED},
        {
            (LOSES, "single-active-consumer", "false"),
            (LOSES, "delivery-limit", "5"),
            (LOSES, "max-length", "10, and a full queue drops its oldest messages"),
            (RISKS, "overflow", "drop-head"),
        },
        "x-max-length is 10",
    ),
    ({"durable": True, "arguments": dict(quorum_arguments(1))}, {(LOSES, "members", "1")}, ""),
]


async def test_a_queue_that_was_declared_otherwise_loses_messages(settings: RabbitmqSettings, closed: str) -> None:
    """Without the management API too."""
    specs = await declared(settings, len(DECLARATIONS))
    for spec, (declaration, _, _) in zip(specs, DECLARATIONS, strict=True):
        await replaced(settings, spec.name, **declaration)
    findings, probed = await audited(settings, *specs), await audited(asking(settings, f"http://{closed}"), *specs)
    for spec, (_, expected, difference) in zip(specs, DECLARATIONS, strict=True):
        assert said([finding for finding in findings if spec.name in finding.subject]) == expected
        by_amqp = {(LOSES, "declaration", f"different: {difference}")} if difference else expected
        assert said([finding for finding in probed if spec.name in finding.subject]) == by_amqp


async def test_a_queue_that_is_somebodys_own_loses_messages(
    settings: RabbitmqSettings, topic: str, closed: str
) -> None:
    async with amqp(settings) as channel:
        await channel.queue_delete(f"{topic}/facts")
        await channel.queue_declare(f"{topic}/facts", exclusive=True)
        assert (LOSES, "exclusive", "true") in said(await found_on(settings, topic))
        (finding,) = await found_on(asking(settings, f"http://{closed}"), topic)
    assert (finding.severity, finding.found) == (LOSES, "exclusive to another connection")


@pytest.mark.soak
async def test_the_command_makes_room_for_the_right_queue(
    rabbitmq: RabbitmqCluster, settings: RabbitmqSettings, topic: str
) -> None:
    await replaced(settings, topic, durable=True)
    (finding,) = await found_on(settings, topic)
    run(rabbitmq, finding.fix)
    async with open_storage(settings) as storage:
        assert await storage.declare([TopicSpec(topic, GROUPS)]) == []
    assert await found_on(settings, topic) == []


@pytest.mark.soak
async def test_queues_with_few_members_are_named_and_the_command_mends_them(
    rabbitmq: RabbitmqCluster, settings: RabbitmqSettings
) -> None:
    (spec,) = await declared(settings.model_copy(update={"replicas": 2}))
    (finding,) = await found_on(settings, spec.name)
    assert said([finding]) == {(RISKS, "members", "2")}
    assert {one.severity for one in await found_on(settings, spec.name, durability=Durability.DEVELOPMENT)} == {NOTE}
    run(rabbitmq, finding.fix)
    assert await found_on(settings, spec.name) == []


@contextmanager
def policy(
    rabbitmq: RabbitmqCluster, name: str, definition: dict[str, Any], *, operator: bool = False, to: str = "queues"
) -> Iterator[None]:
    """For the first queue of this topic's group alone, or else the exchange or the queue of this name."""
    pattern = f"^g@{name}/0$" if to == "queues" else f"^{name}$"
    url = f"{rabbitmq.management_url}/api/{'operator-' if operator else ''}policies/%2F/{name}"
    with httpx.Client(auth=(USER, PASSWORD), trust_env=False) as client:
        client.put(url, json={"pattern": pattern, "definition": definition, "apply-to": to}).raise_for_status()
        try:
            yield
        finally:
            client.delete(url)


REMOVING = {"message-ttl": 60000, "expires": 600000, "delivery-limit": 5, "max-length": 1000}
POLICIES = {
    "policy": (REMOVING, [LOSES, LOSES, LOSES, RISKS]),
    "operator policy": ({"message-ttl": 60000, "max-length-bytes": 1000000}, [LOSES, RISKS]),
}


@pytest.mark.parametrize("kind", POLICIES)
async def test_a_policy_that_removes_messages_is_named_and_the_command_removes_it(
    rabbitmq: RabbitmqCluster, settings: RabbitmqSettings, topic: str, kind: str
) -> None:
    definition, severities = POLICIES[kind]
    with policy(rabbitmq, topic, definition, operator=kind != "policy"):
        findings = await found_on(settings, topic)
        values = zip(severities, definition.items(), strict=True)
        assert said(findings) == {(severity, setting, str(value)) for severity, (setting, value) in values}
        assert {finding.subject for finding in findings} == {f"g@{topic}/0 under {kind} {topic}"}
        (fix,) = {finding.fix for finding in findings}
        run(rabbitmq, fix)
        assert await found_on(settings, topic) == []


async def test_a_policy_that_hides_unroutable_messages_is_named_and_one_without_effect_is_not(
    rabbitmq: RabbitmqCluster, settings: RabbitmqSettings, topic: str
) -> None:
    """RabbitMQ leaves out a whole policy that has something which quorum queues do not have."""
    with policy(rabbitmq, topic, {"alternate-exchange": "amq.fanout"}, to="exchanges"):
        assert said(await found_on(settings, topic)) == {(RISKS, "alternate-exchange", "amq.fanout")}
    with policy(rabbitmq, topic, {"max-age": "1h", "message-ttl": 60000}):
        assert await found_on(settings, topic) == []


async def test_a_policy_that_has_full_queues_drop_messages_is_named_though_they_were_declared_otherwise(
    rabbitmq: RabbitmqCluster, settings: RabbitmqSettings, topic: str
) -> None:
    """S2: a quorum queue takes it from the policy first."""
    with policy(rabbitmq, topic, {"max-length": 10, "overflow": "drop-head"}):
        async with open_publisher(settings) as publisher:
            key = next(key for key in map(str, range(100)) if routing_key(key.encode()).startswith("0"))
            batch = [message(topic, f"{number}", key) for number in range(40)]
            outcomes = await publisher.send(batch, deadline=time.monotonic() + 10)
        found = said(await found_on(settings, topic))
    assert {type(outcome) for outcome in outcomes} == {Confirmation}
    assert len(await drain(settings, topic, 1, idle=0.5)) == 10
    dropping = (LOSES, "max-length", "10, and a full queue drops its oldest messages")
    assert found == {dropping, (RISKS, "overflow", "drop-head")}


async def test_an_application_does_not_start_under_a_policy_that_removes_messages(
    rabbitmq: RabbitmqCluster, topic: str
) -> None:
    """S3"""

    class Order(BaseModel):
        number: int

    url = f"{rabbitmq.url}?management_url={rabbitmq.management_url}"
    with policy(rabbitmq, topic, {"message-ttl": 60000}):
        app = Reliamq(Settings(broker=url, durability=Durability.REPLICATED))
        app.topic(topic, Order)
        with pytest.raises(DurabilityError) as refused:
            async with app:
                pass
    assert "message-ttl is 60000" in str(refused.value)
    assert f"rabbitmqctl clear_policy -p / {topic}" in str(refused.value)
    assert PASSWORD not in str(refused.value)


# --- planted answers --------------------------------------------------------------------------------------------------


@contextmanager
def management(rabbitmq: RabbitmqCluster, change: Callable[[str, Any], Any]) -> Iterator[str]:
    """The address of an API that answers as the cluster's own.

    change: returns another answer; gets the path and the cluster's answer.  A number is a refusal, text is no JSON.
    """

    class Answers(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            path = self.path.removeprefix("/api/")
            told = change(path, rabbitmq.call(path))
            self.send_response(told if isinstance(told, int) else HTTPStatus.OK)
            self.end_headers()
            self.wfile.write(told.encode() if isinstance(told, str) else json.dumps(told).encode())

        def log_message(self, format: str, *args: object) -> None: ...

    with ThreadingHTTPServer(("127.0.0.1", 0), Answers) as server:
        threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01}, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


def planted(start: str, **values: Any) -> Callable[[str, Any], Any]:
    """Another value in what is told of the last node, or of each queue of a group."""

    def change(path: str, told: Any) -> Any:
        if path.startswith("nodes") and start == "nodes":
            return [*told[:2], {**told[2], **values}]
        if path.startswith("queues") and start == "queues":
            told["items"] = [{**queue, **values} if "g@" in queue["name"] else queue for queue in told["items"]]
        return told

    return change


def under(kind: str, **definition: Any) -> Callable[[str, Any], Any]:
    """An operators' policy that only another version would take, and two that have no effect."""
    policies = [(kind, 2, definition), ("queues", 1, {"expires": 1}), ("classic_queues", 3, {"expires": 1})]
    operators = [
        {"name": f"p{priority}", "pattern": "/0$", "definition": values, "apply-to": to, "priority": priority}
        for to, priority, values in policies
    ]
    return lambda path, told: operators if path.startswith("operator-policies") else told


def version(text: str) -> dict[str, Any]:
    return {"applications": [{"name": "rabbit", "version": text}]}


N3 = "rq3@localhost"
PLANTED: list[tuple[Callable[[str, Any], Any], Severity, str, str]] = [
    (lambda path, told: told[:1] if path.startswith("nodes") else told, LOSES, "nodes", "1"),
    (planted("nodes", running=False), RISKS, "nodes that do not run", N3),
    (planted("nodes", partitions=["rq1@localhost"]), LOSES, "partitions", "rq1@localhost"),
    (planted("nodes", mem_alarm=True), RISKS, "alarms", "memory"),
    (planted("nodes", disk_free_limit=None), UNSEEN, "settings", "not reported: disk_free_limit"),
    (planted("nodes", **version("3.9.29")), RISKS, "version", "3.9.29"),
    (planted("nodes", **version("4.3.2")), RISKS, "version", "4.3.2"),
    (planted("queues", online=["rq1@localhost", "rq2@localhost"]), RISKS, "members online", "2 of 3"),
    (planted("queues", online=[N3]), LOSES, "members online", "1 of 3, which is not a majority"),
    (planted("queues", members=None), UNSEEN, "settings", "not reported: members, members online"),
    (under("quorum_queues", **{"delayed-retry-type": "all"}), LOSES, "delayed-retry-type", "all"),
    (under("queues", **{"consumer-timeout": 60_000}), RISKS, "consumer-timeout", "60000"),
]
SAFE = [
    *(planted("nodes", **version(text)) for text in ("3.10.8", "3.13.7", "4.0.7", "4.2.9", "4.3.3", "5.0")),
    under("queues", **{"delayed-retry-type": "disabled", "consumer-timeout": 1_800_000, "delivery-limit": -1}),
]


async def test_what_is_unsafe_in_another_state_or_version_is_named(
    rabbitmq: RabbitmqCluster, settings: RabbitmqSettings, topic: str
) -> None:
    spec = TopicSpec(topic, GROUPS)
    sound = said(await audited(settings, spec))
    for change, severity, setting, found in PLANTED:
        with management(rabbitmq, change) as address:
            new = said(await audited(asking(settings, address), spec)) - sound
        assert new == {(severity, setting, found)}
    for change in SAFE:
        with management(rabbitmq, change) as address:
            assert said(await audited(asking(settings, address), spec)) <= sound


@pytest.mark.parametrize(
    ("arguments", "policy", "found"),
    [
        ({}, {}, set()),
        ({"x-message-ttl": 9000}, {}, {(LOSES, "arguments", "x-message-ttl is 9000")}),
        ({}, {"message-ttl": 5, "expires": 5}, {(RISKS, "message-ttl", "5"), (LOSES, "expires", "5")}),
        ({}, {"overflow": "drop-head"}, {(LOSES, "overflow", "drop-head")}),
    ],
)
def test_late_retries_must_be_handed_on_in_time_and_with_a_confirm(
    arguments: dict[str, Any], policy: dict[str, Any], found: Found
) -> None:
    name, nodes = "reliamq.delays/3", frozenset("abc")
    told = {"name": name, "type": "quorum", "durable": True, "auto_delete": False, "members": nodes, "online": nodes}
    queue = Resource(**told, arguments={**shared_queues(3)[name], **arguments})
    policies = [OperatorPolicy(name="p", definition=policy, pattern=re.compile(""), **{"apply-to": "queues"})]
    checker = Checker(read_settings("rabbitmq://nowhere", {}), (4, 2), None, policies)
    audit = checker.start_audit(Durability.REPLICATED, "")
    checker.check_shared_queues(audit, TopologySnapshot({}, {name: queue}, {}))
    assert said(audit.findings) == found


# --- what cannot be seen ----------------------------------------------------------------------------------------------

FLAG = {"feature flag stream_queue"}
"""Asked of versions before 3.12 only."""
THINGS = {"nodes", "policies", "exchanges and their bindings", "queues and their members"}


def unseen(findings: Collection[Finding]) -> dict[str, Finding]:
    """What the management API did not tell."""
    missing = [finding for finding in findings if finding.found.startswith("not seen")]
    return {thing: finding for finding in missing for thing in finding.setting.split(", ")}


async def test_an_unreachable_management_api_is_one_finding(
    settings: RabbitmqSettings, topic: str, closed: str
) -> None:
    findings = await audited(asking(settings, f"http://{closed}"), TopicSpec(topic, GROUPS))

    assert len([finding for finding in findings if closed in finding.found]) == 1


async def test_without_management_each_thing_is_unseen_and_amqp_tells_what_is_missing(
    settings: RabbitmqSettings, topic: str, closed: str
) -> None:
    settings, spec = (
        asking(settings, f"http://{closed}").model_copy(update={"replicas": 5}),
        TopicSpec(topic, (*GROUPS, GroupSpec("h"))),
    )
    async with amqp(settings) as channel:
        await channel.queue_delete(f"g@{topic}/1/ledger")
    found = await audited(settings, spec)
    assert THINGS <= unseen(found).keys() <= THINGS | FLAG
    for finding in unseen(found).values():
        assert f"no response from http://{closed}" in finding.found
        assert "'management_url'" in finding.fix
    assert {(finding.subject, finding.found) for finding in found if topic in finding.subject} == {
        (f"queue g@{topic}/1/ledger", "missing"),
        (f"group h of topic {topic}", "missing"),
    }


async def test_a_user_who_may_not_ask_is_told_the_command_and_no_password_is_shown(
    rabbitmq: RabbitmqCluster, settings: RabbitmqSettings, topic: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG)
    with rabbitmq.user(configure="^$") as user:
        section = {"management_url": rabbitmq.management_url, "username": user, "password": PASSWORD}
        settings = read_settings(f"rabbitmq://{','.join(rabbitmq.addresses)}", section)
        found = await audited(settings, TopicSpec(topic, GROUPS))
        assert THINGS <= unseen(found).keys() <= THINGS | FLAG
        assert (UNSEEN, "settings", "not reported: declaration") in said(found)
        command = f"rabbitmqctl set_user_tags {user} monitoring"
        assert all(command in finding.fix for finding in unseen(found).values())

        run(rabbitmq, command)
        assert unseen(await audited(settings, TopicSpec(topic, GROUPS))).keys() <= FLAG
    assert PASSWORD not in "".join(map(str, found)) + caplog.text


async def test_a_management_api_of_another_cluster_is_no_pass(
    rabbitmq: RabbitmqCluster, settings: RabbitmqSettings, topic: str
) -> None:
    def others(path: str, told: Any) -> Any:
        return {"items": [], "page_count": 0} if "page=" in path else told

    async with amqp(settings) as channel:
        await channel.queue_delete(f"g@{topic}/0/ledger")
    with management(rabbitmq, others) as address:
        found = said(await found_on(asking(settings, address), topic))
    assert {one[:2] for one in found} == {(UNSEEN, "management API"), (LOSES, "declaration")}


async def test_an_answer_that_is_none_is_said(
    rabbitmq: RabbitmqCluster, settings: RabbitmqSettings, topic: str
) -> None:
    answers = {
        "<html>welcome</html>": "did not return JSON",
        HTTPStatus.INTERNAL_SERVER_ERROR: "returned 500 Internal Server Error",
    }
    for answer, text in answers.items():
        with management(rabbitmq, lambda path, told, answer=answer: answer if path != "overview" else told) as address:
            found = unseen(await audited(asking(settings, address), TopicSpec(topic, GROUPS)))
        assert found.keys() >= THINGS
        assert all(text in finding.found for finding in found.values())
    with management(rabbitmq, planted("queues", durable="perhaps")) as address:
        found = unseen(await audited(asking(settings, address), TopicSpec(topic, GROUPS)))
    assert "unexpected response from the management API" in found["queues and their members"].found


async def test_all_topics_and_all_pages_are_read(settings: RabbitmqSettings, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("reliamq_rabbitmq.audit.management.PAGE_SIZE", 2)
    monkeypatch.setattr("reliamq_rabbitmq.audit.management.NAMES_PER_REQUEST", 1)
    specs = await declared(settings, 2)
    found = await audited(settings, *specs)
    assert not [finding for finding in found if any(spec.name in finding.subject for spec in specs)]
