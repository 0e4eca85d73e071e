"""The documented ACLs suffice for each role, and startup names any ACL that is missing (S3)."""

from __future__ import annotations

import os
import sys
import time
import uuid
from collections.abc import Mapping, Sequence
from datetime import timedelta
from pathlib import Path

import anyio
import pytest
from aiokafka.protocol.admin import CreateAclsRequest, DeleteAclsRequest, DescribeAclsRequest
from pydantic import BaseModel

from reliamq import Reliamq
from reliamq.parts.attempts import Attempts
from reliamq.settings import Settings
from reliamq.spi import Confirmation, GroupListing, GroupSpec, NotPermitted, TopicSpec
from reliamq_kafka.backend import KafkaBackend
from reliamq_kafka.catalog.internal_topics import CHECKPOINTS_TOPIC, DEAD_LETTERS_TOPIC, DELAYS_TOPIC, GROUPS_TOPIC
from reliamq_kafka.delays.queue import DelayedRetry, open_delay_queue
from reliamq_kafka.settings import KafkaSettings, read_settings
from reliamq_kafka.status import open_status
from reliamq_kafka.storage.retention import trim_topic
from reliamq_kafka.wire.admin import open_admin
from reliamq_kafka.wire.records import headers_of
from tests.backends.kafka.conftest import message, wait_for_records, write_to_every_topic
from tests.backends.kafka.test_delays import Stored
from tests.integrations.cli import RELIAMQ
from tests.support.broker_app import running_worker
from tests.support.servers.kafka import RESTRICTED, KafkaCluster
from tests.support.tiers import soak
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually

pytestmark = [
    pytest.mark.anyio,
    pytest.mark.xdist_group("kafka"),
    pytest.mark.full,
    pytest.mark.usefixtures("kafka_connections_closed"),
]

KINDS = {"topic": 2, "group": 3}
OPERATIONS = {"Read": 3, "Write": 4, "Create": 5, "Delete": 6, "Alter": 7, "Describe": 8, "DescribeConfigs": 10}
ANY = 1
ALLOW = 3
LITERAL = 3

Permission = tuple[str, str]
"""An operation and a resource."""
STARTUP = [
    ("DescribeConfigs", "topic TOPIC"),
    ("Read", f"topic {GROUPS_TOPIC}"),
    ("DescribeConfigs", f"topic {GROUPS_TOPIC}"),
]
ROLES: dict[str, list[Permission]] = {
    "declarer": [
        *STARTUP,
        ("Create", "topic TOPIC"),
        ("Read", "topic TOPIC"),
        ("Write", f"topic {GROUPS_TOPIC}"),
    ],
    "publisher": [*STARTUP, ("Write", "topic TOPIC")],
    "worker": [
        *STARTUP,
        ("Read", "topic TOPIC"),
        ("Read", "group mail@TOPIC"),
        ("Write", f"topic {DEAD_LETTERS_TOPIC}"),
    ],
    "retry scheduler": [
        ("Write", "topic TOPIC"),
        ("Read", f"topic {DELAYS_TOPIC}"),
        ("Write", f"topic {DELAYS_TOPIC}"),
        ("Read", f"group {DELAYS_TOPIC}"),
    ],
    "trimmer": [
        ("Delete", "topic TOPIC"),
        ("Delete", f"topic {DELAYS_TOPIC}"),
        ("Describe", "group *"),
    ],
}
"""The permissions that 0.2 documented for each role. Deployments have exactly these, so never add to a role."""
GROUP_DELETION = [
    ("Read", f"topic {GROUPS_TOPIC}"),
    ("Write", f"topic {GROUPS_TOPIC}"),
    ("Write", f"topic {CHECKPOINTS_TOPIC}"),
    ("Describe", f"topic {DELAYS_TOPIC}"),
    ("Describe", "topic TOPIC"),
    ("Delete", "group mail@TOPIC"),
]


class Order(BaseModel):
    number: int


async def grant_only(
    settings: KafkaSettings, permissions: Sequence[Permission], topic: str, user: str = RESTRICTED
) -> None:
    """Replace the ACLs of a restricted user."""
    principal = f"User:{user}"
    everything = (ANY, None, ANY, principal, None, ANY, ANY)
    async with open_admin(settings) as admin:
        await admin._client._send_request(DeleteAclsRequest(*everything))  # type: ignore[arg-type]
        for operation, resource in permissions:
            kind, _, name = resource.replace("TOPIC", topic).partition(" ")
            wanted = (KINDS[kind], name, LITERAL, principal, "*", OPERATIONS[operation], ALLOW)
            (response,) = (await admin._client._send_request(CreateAclsRequest(*wanted))).creation_responses
            assert not response[0], response

        async def is_on_every_broker() -> bool:
            counts = {await _count(admin._client, everything, broker.number) for broker in await admin.brokers()}
            return counts == {len(set(permissions))}

        await eventually(is_on_every_broker)


async def _count(client: object, wanted: tuple[object, ...], broker: int) -> int:
    response = await client._send_request(DescribeAclsRequest(*wanted), broker)  # type: ignore[attr-defined,arg-type]
    return sum(len(acls) for *_, acls in response.resources)


@pytest.fixture
def url(restricted_url: str) -> str:
    return restricted_url


def application(url: str, name: str) -> tuple[Reliamq, list[int]]:
    app = Reliamq(Settings(broker=url))
    handled = list[int]()
    topic = app.topic(name, Order, retention=timedelta(0))

    @app.handler(topic, group="mail", effects="repeatable")
    async def send_mail(order: Order) -> None:
        handled.append(order.number)

    return app, handled


async def publish(url: str, name: str) -> None:
    app, _ = application(url, name)
    async with app:
        await app.topics[name].publish(Order(number=1))


async def consume(url: str, name: str) -> None:
    """Run a worker until it has handled a message."""
    app, handled = application(url, name)
    async with app, running_worker(app):
        await eventually(lambda: handled)


async def declare(url: str, name: str) -> None:
    await application(url, name)[0].declare()


async def test_the_documented_permissions_suffice_for_each_role(
    kafka: KafkaCluster, settings: KafkaSettings, url: str, caplog: pytest.LogCaptureFixture
) -> None:
    # Counting the records of an empty internal topic would need no permission to read it.
    await write_to_every_topic(KafkaBackend(kafka.url), "other")
    name = f"permitted-{uuid.uuid4()}"
    for role, action in (("declarer", declare), ("publisher", publish), ("worker", consume)):
        await grant_only(settings, ROLES[role], name)
        await action(url, name)
    async with open_status(read_settings(url, {})) as reader:  # a worker may not read the dead letters or delays
        (status,) = await reader.read([TopicSpec(name, (GroupSpec("mail"),))])
    assert (status.unfinished, status.dead_letters, "retrying" in status.estimates) == (0, None, True)
    await grant_only(settings, [*ROLES["worker"], *ROLES["retry scheduler"]], name)
    await forward_a_delayed_retry(read_settings(url, {}), settings, name)
    await grant_only(settings, [*ROLES["worker"], *ROLES["trimmer"]], name)
    assert sum((await trim(url, name)).values()) == 1


async def forward_a_delayed_retry(restricted: KafkaSettings, settings: KafkaSettings, topic: str) -> None:
    sent = message(topic, "late")
    record = Stored(sent.body, sent.key, headers_of(sent))
    async with open_delay_queue(restricted) as delays:
        retry = DelayedRetry(topic, "mail", record, Attempts(failures=1), timedelta(seconds=1))
        (outcome,) = await delays.postpone([retry], deadline=time.monotonic() + TIMEOUT_SECONDS)
        assert isinstance(outcome, Confirmation)
        await wait_for_records(settings, topic, 2)


async def trim(url: str, topic: str) -> Mapping[int, int]:
    restricted = read_settings(url, {})
    async with open_admin(restricted) as admin:
        return await trim_topic(admin, restricted, topic)


async def test_trimming_requires_permission_to_describe_every_group(
    kafka: KafkaCluster, settings: KafkaSettings, url: str
) -> None:
    """C9: Kafka does not list the groups that a user may not describe."""
    name = f"permitted-{uuid.uuid4()}"
    await publish(kafka.url, name)
    await consume(kafka.url, name)
    may_remove = [("Delete", "topic TOPIC"), ("Describe", "group mail@TOPIC")]
    await grant_only(settings, [*ROLES["worker"], *may_remove], name)

    with pytest.raises(NotPermitted, match=r"Describe on group '\*'"):
        await trim(url, name)


async def test_every_role_reads_the_same_identity_and_lists_groups_that_acls_hide(
    kafka: KafkaCluster, settings: KafkaSettings, url: str
) -> None:
    """S6 S7: the restricted user also connects to another listener."""
    await declare(kafka.url, "orders")
    identity = await KafkaBackend(kafka.url).read_identity()
    restricted = KafkaBackend(url)

    for role in ("declarer", "publisher", "worker"):
        await grant_only(settings, ROLES[role], "orders")
        assert await restricted.read_identity() == identity
        assert await restricted.list_groups(["orders"]) == {"orders": GroupListing(frozenset({"mail"}))}

    await grant_only(settings, STARTUP, "orders")
    with pytest.raises(NotPermitted, match="Describe on topic 'orders'"):
        await restricted.list_groups(["orders"])

    await grant_only(settings, [("Read", "topic TOPIC")], "orders")
    with pytest.raises(NotPermitted, match=GROUPS_TOPIC):
        await restricted.list_groups(["orders"])
    with pytest.raises(NotPermitted, match=GROUPS_TOPIC):
        await restricted.read_identity()


async def test_deleting_a_group_needs_exactly_the_documented_permissions(
    kafka: KafkaCluster, settings: KafkaSettings, url: str
) -> None:
    await declare(kafka.url, "orders")
    restricted = KafkaBackend(url)

    for lacking in GROUP_DELETION:
        await grant_only(settings, [other for other in GROUP_DELETION if other != lacking], "orders")
        kind, name = lacking[1].replace("TOPIC", "orders").split()
        with pytest.raises(NotPermitted, match=f"{lacking[0]} on {kind} '{name}'"):
            await restricted.delete_group("orders", "mail")
    async with open_admin(settings) as admin:
        assert await admin.committed("mail@orders", "orders", [0]) == {0: 0}

    await grant_only(settings, GROUP_DELETION, "orders")
    for _ in range(2):
        await restricted.delete_group("orders", "mail")
    assert await restricted.list_groups(["orders"]) == {"orders": GroupListing()}


REQUIRED = [(role, permission) for role in ("declarer", "publisher", "worker") for permission in ROLES[role]]


@pytest.mark.soak
@pytest.mark.parametrize(
    ("role", "permission"), REQUIRED, ids=[f"{role} without {' on '.join(permission)}" for role, permission in REQUIRED]
)
async def test_a_role_that_lacks_one_permission_fails_and_names_it(
    kafka: KafkaCluster, settings: KafkaSettings, url: str, role: str, permission: Permission
) -> None:
    name = f"permitted-{uuid.uuid4()}"
    await declare(kafka.url, f"permitted-{uuid.uuid4()}" if role == "declarer" else name)
    await grant_only(settings, [other for other in ROLES[role] if other != permission], name)
    action = {"declarer": declare, "publisher": publish, "worker": consume}[role]

    with pytest.raises((NotPermitted, ExceptionGroup)) as refused, anyio.fail_after(TIMEOUT_SECONDS):
        await action(url, name)

    kind, _, resource = permission[1].replace("TOPIC", name).partition(" ")
    error = refused.value
    while isinstance(error, ExceptionGroup):
        (error,) = error.exceptions
    assert isinstance(error, NotPermitted)
    assert permission[0] in error.right
    assert f"{kind} '{resource}'" in str(error)


COMMANDS = {
    "run": [sys.executable, "-m", "reliamq.cli.worker_process", "service:app"],  # the process of one worker
    "relay": [*RELIAMQ, "relay", "service:app"],
    "publish": [*RELIAMQ, "publish", "TOPIC", "--app", "service:app", "--file", "orders.jsonl"],
    "audit": [*RELIAMQ, "audit", "service:app"],
}


@pytest.mark.parametrize("command", ["run", *soak("audit", "relay", "publish")])
async def test_a_command_that_lacks_a_permission_exits_with_2_and_names_it(
    kafka: KafkaCluster, settings: KafkaSettings, url: str, command: str, tmp_path: Path
) -> None:
    name = f"permitted-{uuid.uuid4()}"
    await declare(kafka.url, name)
    await grant_only(settings, STARTUP, name)
    (tmp_path / "orders.jsonl").write_text('{"number": 1}\n')
    (tmp_path / "service.py").write_text(
        "from pydantic import BaseModel\nfrom reliamq import Reliamq\n"
        "class Order(BaseModel):\n    number: int\napp = Reliamq()\n"
        f"orders = app.topic({name!r}, Order)\n"
        "@app.handler(orders, group='mail', effects='repeatable')\nasync def send_mail(order: Order) -> None: ...\n"
    )
    arguments = [argument.replace("TOPIC", name) for argument in COMMANDS[command]]
    environment = {**os.environ, "RELIAMQ_BROKER": url, "RELIAMQ_DATABASE": f"sqlite:///{tmp_path}/orders.db"}

    with anyio.fail_after(TIMEOUT_SECONDS):
        done = await anyio.run_process(arguments, cwd=tmp_path, env=environment, check=False)

    assert done.returncode == 2, done.stderr.decode()
    needed = "Describe" if command == "audit" else "Write or Read"
    assert f"{needed} on topic '{name}'" in done.stderr.decode()
    assert "kafka-acls.sh" in done.stderr.decode()
