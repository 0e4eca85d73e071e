"""The audit passes a healthy topic, and reports each unsafe value with a fix (S2, S3).

States that would break the shared cluster, such as a node that is down, are injected into the management API's replies.
"""

from __future__ import annotations

import logging
import re
import shlex
import uuid
from collections.abc import AsyncIterator, Callable, Collection, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from http import HTTPStatus
from typing import Any
from urllib.error import HTTPError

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
from tests.backends.rabbitmq.conftest import deadline, declare, drain, message, settings_for
from tests.backends.rabbitmq.management_proxy import management
from tests.support.brokers import on_rabbitmq
from tests.support.servers.closed_port import CLOSED_ADDRESS
from tests.support.servers.rabbitmq import PASSWORD, RabbitmqCluster
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("rabbitmq")]

LOSES = Severity.LOSES
RISKS = Severity.RISKS
NOTE = Severity.NOTE
UNSEEN = Severity.UNSEEN
GROUPS = (GroupSpec("g"),)
Found = set[tuple[Severity, str, str]]
"""The severity, setting and value of each finding."""


def with_management(settings: RabbitmqSettings, address: str) -> RabbitmqSettings:
    return settings.model_copy(update={"management_url": address})


async def declare_topics(settings: RabbitmqSettings, count: int = 1) -> list[TopicSpec]:
    """Declare topics with the group `g`."""
    return [TopicSpec(await declare(settings, "g"), GROUPS) for _ in range(count)]


@asynccontextmanager
async def operator_channel(rabbitmq: RabbitmqCluster) -> AsyncIterator[Channel]:
    """Open a channel for manual changes to the topology."""
    settings = settings_for(rabbitmq)
    async with open_connection(settings, "operator") as connection, temporary_channel(connection, settings) as channel:
        yield channel
    rabbitmq.synchronize()


async def audit(settings: RabbitmqSettings, *specs: TopicSpec) -> Sequence[Finding]:
    async with open_storage(settings) as storage:
        return await storage.audit(specs)


async def audit_topic(settings: RabbitmqSettings, topic: str, **spec: Any) -> list[Finding]:
    """Return the findings about a topic."""
    found = await audit(settings, TopicSpec(topic, **{"groups": GROUPS, **spec}))
    return [finding for finding in found if topic in finding.subject]


def summarize(findings: Collection[Finding]) -> Found:
    return {(finding.severity, finding.setting, finding.found) for finding in findings}


def run_fix(rabbitmq: RabbitmqCluster, fix: str) -> None:
    """Run the commands in a finding's fix."""
    for command in re.findall(r"(rabbitmq(?:ctl|-queues) .*?)(?:; | && |$)", fix):
        script, *arguments = shlex.split(command)
        rabbitmq.control(rabbitmq.nodes[0], "--script-name", script, *arguments)
    rabbitmq.synchronize()


# --- the live cluster -------------------------------------------------------------------------------------------------


@pytest.mark.full
async def test_a_healthy_cluster_and_topic_have_no_finding_that_loses_messages(
    rabbitmq: RabbitmqCluster, settings: RabbitmqSettings, topic: str
) -> None:
    async with operator_channel(
        rabbitmq
    ) as channel:  # the dead-letter and delay queues, which are otherwise declared on first use
        for name, arguments in shared_queues(settings.replicas).items():
            await channel.queue_declare(name, durable=True, arguments=dict(arguments))

    expected = {
        (RISKS, "disk_free_limit", "50000000"),  # the default
        (NOTE, "tls", "off"),
        (UNSEEN, "consumer_timeout", "not reported"),
        (UNSEEN, "cluster_partition_handling", "not reported"),
    }

    async def is_complete() -> bool:  # a node reports its limits only a few seconds after it has started
        found = await audit(settings, TopicSpec(topic, GROUPS))
        assert not [finding for finding in found if finding.severity is LOSES or topic in finding.subject]
        return summarize(found) == expected

    await eventually(is_complete)
    assert summarize(await audit(settings)) == expected


async def damage(channel: Channel, topic: str) -> None:
    """Apply every kind of damage that does not hide another."""
    queue = f"g@{topic}/0"
    group = f"g@{topic}"
    await channel.queue_delete(f"{topic}/facts")
    await channel.queue_delete(f"{group}/1/ledger")
    await channel.queue_delete(f"{group}/2")
    await channel.exchange_delete(f"{group}/members")
    await channel.exchange_unbind(f"{group}/sorting", topic)
    await channel.exchange_bind("amq.fanout", topic)
    await channel.queue_unbind(f"{group}/3", group, "1.1.#")
    await channel.queue_bind(queue, group, "1.0.#")
    await channel.queue_unbind(queue, DELAYS_OVER, arguments={"x-match": "all", DESTINATION_HEADER: queue})
    await channel.exchange_declare(f"half@{topic}", exchange_type="topic", durable=True)


@pytest.mark.full
async def test_missing_resources_and_wrong_bindings_are_reported(
    rabbitmq: RabbitmqCluster, settings: RabbitmqSettings
) -> None:
    settings = settings.model_copy(update={"lanes": 4})
    damaged, without_group, unbound, hidden, other = specs = await declare_topics(settings, 5)
    async with operator_channel(rabbitmq) as channel:
        await damage(channel, damaged.name)
        await channel.exchange_delete(f"g@{without_group.name}")
        await channel.exchange_unbind(f"g@{unbound.name}", unbound.name)
        await channel.exchange_unbind(f"g@{hidden.name}", hidden.name)
        await channel.exchange_bind("amq.fanout", hidden.name)
        await channel.exchange_delete(other.name)
        await channel.exchange_declare(
            other.name, exchange_type="direct", arguments={"alternate-exchange": "amq.fanout"}
        )
    findings = await audit(settings, *specs)
    found = {spec: summarize([finding for finding in findings if spec.name in finding.subject]) for spec in specs}

    group = f"g@{damaged.name}"
    assert found[damaged] == {
        (LOSES, "facts", "missing"),
        (LOSES, "missing queues", f"{group}/1/ledger, {group}/2"),
        (LOSES, "missing bindings", f"{group}/3 by 1.1.#"),
        (RISKS, "members exchange", "missing"),
        (RISKS, "binding for other routing keys", "none"),
        (RISKS, "other bindings", f"{group}/0 by 1.0.#"),
        (RISKS, "queues without late retries", f"{group}/0"),
        (RISKS, "binding", "none, and this application does not use the group"),
        (NOTE, "other bindings", "amq.fanout"),
    }
    assert found[without_group] == {(LOSES, "declaration", "missing"), (RISKS, "groups", "none bound")}
    assert found[unbound] == {(LOSES, "binding", "none"), (RISKS, "groups", "none bound")}
    only_external = "none bound, but other queues or exchanges are"
    assert found[hidden] == {(LOSES, "binding", "none"), (LOSES, "groups", only_external)}
    assert found[other] == {
        (LOSES, "type", "direct"),
        (LOSES, "durable", "false"),
        (RISKS, "alternate-exchange", "amq.fanout"),
        (RISKS, "binding for other routing keys", "none"),
        (LOSES, "binding", "none"),
        (RISKS, "groups", "none bound"),
    }


async def test_auditing_a_missing_topic_creates_nothing(rabbitmq: RabbitmqCluster, settings: RabbitmqSettings) -> None:
    topic = f"audit-{uuid.uuid4()}"
    for address in (rabbitmq.management_url, f"http://{CLOSED_ADDRESS}", rabbitmq.management_url):
        findings = await audit_topic(with_management(settings, address), topic)
        assert summarize(findings) == {(RISKS, "declaration", "missing")}
        assert "app.declare()" in findings[0].fix


async def replace_queue(rabbitmq: RabbitmqCluster, topic: str, **declaration: Any) -> None:
    """Declare the group's second queue differently, and restore its bindings."""
    queue = f"g@{topic}/1"
    async with operator_channel(rabbitmq) as channel:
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


@pytest.mark.full
async def test_a_queue_with_unsafe_arguments_is_reported(rabbitmq: RabbitmqCluster, settings: RabbitmqSettings) -> None:
    """Also without the management API."""
    specs = await declare_topics(settings, len(DECLARATIONS))
    for spec, (declaration, _, _) in zip(specs, DECLARATIONS, strict=True):
        await replace_queue(rabbitmq, spec.name, **declaration)
    findings = await audit(settings, *specs)
    probed = await audit(with_management(settings, f"http://{CLOSED_ADDRESS}"), *specs)
    for spec, (_, expected, difference) in zip(specs, DECLARATIONS, strict=True):
        assert summarize([finding for finding in findings if spec.name in finding.subject]) == expected
        by_amqp = {(LOSES, "declaration", f"different: {difference}")} if difference else expected
        assert summarize([finding for finding in probed if spec.name in finding.subject]) == by_amqp


@pytest.mark.full
async def test_an_exclusive_queue_is_reported(
    rabbitmq: RabbitmqCluster, settings: RabbitmqSettings, topic: str
) -> None:
    async with operator_channel(rabbitmq) as channel:
        await channel.queue_delete(f"{topic}/facts")
        await channel.queue_declare(f"{topic}/facts", exclusive=True)
        rabbitmq.synchronize()
        assert (LOSES, "exclusive", "true") in summarize(await audit_topic(settings, topic))
        (finding,) = await audit_topic(with_management(settings, f"http://{CLOSED_ADDRESS}"), topic)
    assert (finding.severity, finding.found) == (LOSES, "exclusive to another connection")


@pytest.mark.soak
async def test_the_suggested_command_deletes_a_classic_queue(
    rabbitmq: RabbitmqCluster, settings: RabbitmqSettings, topic: str
) -> None:
    await replace_queue(rabbitmq, topic, durable=True)
    (finding,) = await audit_topic(settings, topic)
    run_fix(rabbitmq, finding.fix)
    async with open_storage(settings) as storage:
        assert await storage.declare([TopicSpec(topic, GROUPS)]) == []
    assert await audit_topic(settings, topic) == []


@pytest.mark.soak
async def test_queues_with_too_few_members_are_reported_and_the_suggested_command_grows_them(
    rabbitmq: RabbitmqCluster, settings: RabbitmqSettings
) -> None:
    (spec,) = await declare_topics(settings.model_copy(update={"replicas": 2}))
    (finding,) = await audit_topic(settings, spec.name)
    assert summarize([finding]) == {(RISKS, "members", "2")}
    assert {
        finding.severity for finding in await audit_topic(settings, spec.name, durability=Durability.DEVELOPMENT)
    } == {NOTE}
    run_fix(rabbitmq, finding.fix)
    assert await audit_topic(settings, spec.name) == []


@contextmanager
def policy(
    rabbitmq: RabbitmqCluster, name: str, definition: dict[str, Any], *, operator: bool = False, to: str = "queues"
) -> Iterator[None]:
    """Apply a policy to the first queue of the topic `name`, or with `to`, to the resource of that name."""
    pattern = f"^g@{name}/0$" if to == "queues" else f"^{name}$"
    path = f"{'operator-' if operator else ''}policies/{rabbitmq.virtual_host}/{name}"
    rabbitmq.call(path, "PUT", {"pattern": pattern, "definition": definition, "apply-to": to})
    rabbitmq.synchronize()

    yield

    with suppress(HTTPError):  # the test has cleared it
        rabbitmq.call(path, "DELETE")


REMOVING = {"message-ttl": 60000, "expires": 600000, "delivery-limit": 5, "max-length": 1000}
POLICIES = {
    "policy": (REMOVING, [LOSES, LOSES, LOSES, RISKS]),
    "operator policy": ({"message-ttl": 60000, "max-length-bytes": 1000000}, [LOSES, RISKS]),
}


@pytest.mark.full
@pytest.mark.parametrize("kind", POLICIES)
async def test_a_policy_that_drops_messages_is_reported_and_the_suggested_command_clears_it(
    rabbitmq: RabbitmqCluster, settings: RabbitmqSettings, topic: str, kind: str
) -> None:
    definition, severities = POLICIES[kind]
    with policy(rabbitmq, topic, definition, operator=kind != "policy"):
        findings = await audit_topic(settings, topic)
        values = zip(severities, definition.items(), strict=True)
        assert summarize(findings) == {(severity, setting, str(value)) for severity, (setting, value) in values}
        assert {finding.subject for finding in findings} == {f"g@{topic}/0 under {kind} {topic}"}
        (fix,) = {finding.fix for finding in findings}
        run_fix(rabbitmq, fix)
        assert await audit_topic(settings, topic) == []


@pytest.mark.full
async def test_an_alternate_exchange_policy_is_reported_and_an_inapplicable_policy_is_not(
    rabbitmq: RabbitmqCluster, settings: RabbitmqSettings, topic: str
) -> None:
    """RabbitMQ ignores a whole policy if quorum queues do not support one of its keys."""
    with policy(rabbitmq, topic, {"alternate-exchange": "amq.fanout"}, to="exchanges"):
        assert summarize(await audit_topic(settings, topic)) == {(RISKS, "alternate-exchange", "amq.fanout")}
    with policy(rabbitmq, topic, {"max-age": "1h", "message-ttl": 60000}):
        assert await audit_topic(settings, topic) == []


@pytest.mark.full
async def test_a_drop_head_policy_is_reported_despite_the_queue_arguments(
    rabbitmq: RabbitmqCluster, settings: RabbitmqSettings, topic: str
) -> None:
    """S2: for a quorum queue, the policy takes precedence."""
    with policy(rabbitmq, topic, {"max-length": 10, "overflow": "drop-head"}):
        async with open_publisher(settings) as publisher:
            key = next(key for key in map(str, range(100)) if routing_key(key.encode()).startswith("0"))
            batch = [message(topic, f"{number}", key) for number in range(40)]
            outcomes = await publisher.send(batch, deadline=deadline())
        found = summarize(await audit_topic(settings, topic))
    assert {type(outcome) for outcome in outcomes} == {Confirmation}
    assert len(await drain(settings, topic, 10)) == 10
    dropping = (LOSES, "max-length", "10, and a full queue drops its oldest messages")
    assert found == {dropping, (RISKS, "overflow", "drop-head")}


@pytest.mark.full
async def test_the_length_limit_of_amazon_mq_is_a_risk_with_a_fix_that_needs_no_shell(
    rabbitmq: RabbitmqCluster, settings: RabbitmqSettings, topic: str
) -> None:
    with policy(rabbitmq, topic, {"max-length": 8_000_000, "overflow": "reject-publish"}):
        (finding,) = await audit_topic(settings, topic)

    assert (finding.severity, finding.setting) == (RISKS, "max-length")
    assert "management UI" in finding.fix


async def test_an_application_does_not_start_under_a_policy_that_removes_messages(
    rabbitmq: RabbitmqCluster, topic: str
) -> None:
    """S3"""

    class Order(BaseModel):
        number: int

    url = on_rabbitmq(rabbitmq).url_with()
    with policy(rabbitmq, topic, {"message-ttl": 60000}):
        app = Reliamq(Settings(broker=url, durability=rabbitmq.durability))
        app.topic(topic, Order)
        with pytest.raises(DurabilityError) as refused:
            async with app:
                pass
    assert "message-ttl is 60000" in str(refused.value)
    assert f"rabbitmqctl clear_policy -p {rabbitmq.virtual_host} {topic}" in str(refused.value)
    assert PASSWORD not in str(refused.value)


# --- injected replies -------------------------------------------------------------------------------------------------


def inject(start: str, **values: Any) -> Callable[[str, Any], Any]:
    """Override values of the last node, or of every queue of a group."""

    def change(path: str, reply: Any) -> Any:
        if path.startswith("nodes") and start == "nodes":
            return [*reply[:2], {**reply[2], **values}]
        if path.startswith("queues") and start == "queues":
            reply["items"] = [{**queue, **values} if "g@" in queue["name"] else queue for queue in reply["items"]]
        return reply

    return change


def inject_policy(kind: str, **definition: Any) -> Callable[[str, Any], Any]:
    """Report an operator policy that only another version accepts, and two that do not apply."""
    policies = [(kind, 2, definition), ("queues", 1, {"expires": 1}), ("classic_queues", 3, {"expires": 1})]
    operators = [
        {"name": f"p{priority}", "pattern": "/0$", "definition": values, "apply-to": to, "priority": priority}
        for to, priority, values in policies
    ]
    return lambda path, reply: operators if path.startswith("operator-policies") else reply


def version(text: str) -> dict[str, Any]:
    return {"applications": [{"name": "rabbit", "version": text}]}


N3 = "rq3@localhost"
UNSAFE: list[tuple[Callable[[str, Any], Any], Severity, str, str]] = [
    (lambda path, reply: reply[:1] if path.startswith("nodes") else reply, LOSES, "nodes", "1"),
    (inject("nodes", running=False), RISKS, "nodes that do not run", N3),
    (inject("nodes", partitions=["rq1@localhost"]), LOSES, "partitions", "rq1@localhost"),
    (inject("nodes", mem_alarm=True), RISKS, "alarms", "memory"),
    (inject("nodes", disk_free_limit=None), UNSEEN, "settings", "not reported: disk_free_limit"),
    (inject("nodes", **version("3.9.29")), RISKS, "version", "3.9.29"),
    (inject("nodes", **version("4.3.2")), RISKS, "version", "4.3.2"),
    (inject("queues", online=["rq1@localhost", "rq2@localhost"]), RISKS, "members online", "2 of 3"),
    (inject("queues", online=[N3]), LOSES, "members online", "1 of 3, which is not a majority"),
    (inject("queues", members=None), UNSEEN, "settings", "not reported: members, members online"),
    (inject_policy("quorum_queues", **{"delayed-retry-type": "all"}), LOSES, "delayed-retry-type", "all"),
    (inject_policy("queues", **{"consumer-timeout": 60_000}), RISKS, "consumer-timeout", "60000"),
]
SAFE = [
    *(inject("nodes", **version(text)) for text in ("3.10.8", "3.13.7", "4.0.7", "4.2.9", "4.3.3", "5.0")),
    inject_policy("queues", **{"delayed-retry-type": "disabled", "consumer-timeout": 1_800_000, "delivery-limit": -1}),
]


@pytest.mark.full
async def test_unsafe_node_states_and_versions_are_reported(
    rabbitmq: RabbitmqCluster, settings: RabbitmqSettings, topic: str
) -> None:
    spec = TopicSpec(topic, GROUPS)
    await eventually(lambda: all("disk_free_limit" in node for node in rabbitmq.call("nodes")))  # late after a restart
    baseline = summarize(await audit(settings, spec))
    for change, severity, setting, found in UNSAFE:
        with management(rabbitmq, change) as address:
            new = summarize(await audit(with_management(settings, address), spec)) - baseline
        assert new == {(severity, setting, found)}
    for change in SAFE:
        with management(rabbitmq, change) as address:
            assert summarize(await audit(with_management(settings, address), spec)) <= baseline


@pytest.mark.parametrize(
    ("arguments", "policy", "found"),
    [
        ({}, {}, set()),
        ({"x-message-ttl": 9000}, {}, {(LOSES, "arguments", "x-message-ttl is 9000")}),
        ({}, {"message-ttl": 5, "expires": 5}, {(RISKS, "message-ttl", "5"), (LOSES, "expires", "5")}),
        ({}, {"overflow": "drop-head"}, {(LOSES, "overflow", "drop-head")}),
    ],
)
def test_delay_queues_must_forward_on_time_and_at_least_once(
    arguments: dict[str, Any], policy: dict[str, Any], found: Found
) -> None:
    name = "reliamq.delays/3"
    nodes = frozenset("abc")
    reply = {"name": name, "type": "quorum", "durable": True, "auto_delete": False, "members": nodes, "online": nodes}
    queue = Resource(**reply, arguments={**shared_queues(3)[name], **arguments})
    policies = [OperatorPolicy(name="p", definition=policy, pattern=re.compile(""), **{"apply-to": "queues"})]
    checker = Checker(read_settings("rabbitmq://nowhere", {}), (4, 2), None, policies)
    audit = checker.start_audit(Durability.REPLICATED, "")
    checker.check_shared_queues(audit, TopologySnapshot({}, {name: queue}, {}))
    assert summarize(audit.findings) == found


# --- unreadable settings ----------------------------------------------------------------------------------------------

FLAG = {"feature flag stream_queue"}
"""Requested only from versions before 3.12."""
SUBJECTS = {"nodes", "policies", "exchanges and their bindings", "queues and their members"}


def unseen(findings: Collection[Finding]) -> dict[str, Finding]:
    """Return the findings about data that the management API did not provide, by subject."""
    missing = [finding for finding in findings if finding.found.startswith("not seen")]
    return {subject: finding for finding in missing for subject in finding.setting.split(", ")}


@pytest.mark.full
async def test_an_unreachable_management_api_is_one_finding(settings: RabbitmqSettings, topic: str) -> None:
    findings = await audit(with_management(settings, f"http://{CLOSED_ADDRESS}"), TopicSpec(topic, GROUPS))

    assert len([finding for finding in findings if CLOSED_ADDRESS in finding.found]) == 1


@pytest.mark.full
async def test_without_the_management_api_missing_resources_are_found_over_amqp(
    rabbitmq: RabbitmqCluster, settings: RabbitmqSettings, topic: str
) -> None:
    settings = with_management(settings, f"http://{CLOSED_ADDRESS}").model_copy(update={"replicas": 5})
    spec = TopicSpec(topic, (*GROUPS, GroupSpec("h")))
    async with operator_channel(rabbitmq) as channel:
        await channel.queue_delete(f"g@{topic}/1/ledger")
    found = await audit(settings, spec)
    assert SUBJECTS <= unseen(found).keys() <= SUBJECTS | FLAG
    for finding in unseen(found).values():
        assert f"no response from http://{CLOSED_ADDRESS}" in finding.found
        assert "'management_url'" in finding.fix
    assert {(finding.subject, finding.found) for finding in found if topic in finding.subject} == {
        (f"queue g@{topic}/1/ledger", "missing"),
        (f"group h of topic {topic}", "missing"),
    }


@pytest.mark.full
async def test_a_missing_monitoring_tag_is_reported_with_its_command_and_without_the_password(
    rabbitmq: RabbitmqCluster, settings: RabbitmqSettings, topic: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG)
    with rabbitmq.user(configure="^$") as user:
        settings = settings_for(rabbitmq, rabbitmq.url_as(user))
        found = await audit(settings, TopicSpec(topic, GROUPS))
        assert SUBJECTS <= unseen(found).keys() <= SUBJECTS | FLAG
        assert (UNSEEN, "settings", "not reported: declaration") in summarize(found)
        command = f"rabbitmqctl set_user_tags {user} monitoring"
        assert all(command in finding.fix for finding in unseen(found).values())

        run_fix(rabbitmq, command)
        assert unseen(await audit(settings, TopicSpec(topic, GROUPS))).keys() <= FLAG
    assert PASSWORD not in "".join(map(str, found)) + caplog.text


@pytest.mark.full
async def test_the_management_api_of_another_cluster_is_detected(
    rabbitmq: RabbitmqCluster, settings: RabbitmqSettings, topic: str
) -> None:
    def empty_pages(path: str, reply: Any) -> Any:
        return {"items": [], "page_count": 0} if "page=" in path else reply

    async with operator_channel(rabbitmq) as channel:
        await channel.queue_delete(f"g@{topic}/0/ledger")
    with management(rabbitmq, empty_pages) as address:
        found = summarize(await audit_topic(with_management(settings, address), topic))
    assert {finding[:2] for finding in found} == {(UNSEEN, "management API"), (LOSES, "declaration")}


@pytest.mark.full
async def test_invalid_management_replies_are_reported(
    rabbitmq: RabbitmqCluster, settings: RabbitmqSettings, topic: str
) -> None:
    responses = {
        "<html>welcome</html>": "did not return JSON",
        HTTPStatus.INTERNAL_SERVER_ERROR: "returned 500 Internal Server Error",
    }
    for response, text in responses.items():
        with management(
            rabbitmq, lambda path, reply, response=response: response if path != "whoami" else reply
        ) as address:
            found = unseen(await audit(with_management(settings, address), TopicSpec(topic, GROUPS)))
        assert found.keys() >= SUBJECTS
        assert all(text in finding.found for finding in found.values())
    with management(rabbitmq, inject("queues", durable="perhaps")) as address:
        found = unseen(await audit(with_management(settings, address), TopicSpec(topic, GROUPS)))
    assert "unexpected response from the management API" in found["queues and their members"].found


@pytest.mark.full
async def test_all_topics_and_all_pages_are_read(settings: RabbitmqSettings, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("reliamq_rabbitmq.audit.management.PAGE_SIZE", 2)
    monkeypatch.setattr("reliamq_rabbitmq.audit.management.MAX_PATTERN_LENGTH", 1)
    specs = await declare_topics(settings, 2)
    found = await audit(settings, *specs)
    assert not [finding for finding in found if any(spec.name in finding.subject for spec in specs)]
