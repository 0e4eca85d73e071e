"""A user with exactly the documented rights does its part; with one fewer a start names the right and ends (S3)."""

from __future__ import annotations

import os
import sys
import time
import uuid
from collections.abc import Mapping, Sequence
from datetime import timedelta
from pathlib import Path
from urllib.parse import quote

import anyio
import pytest
from aiokafka.protocol.admin import CreateAclsRequest, DeleteAclsRequest, DescribeAclsRequest
from pydantic import BaseModel

from reliamq import Reliamq
from reliamq.parts.attempts import Attempts
from reliamq.settings import Settings
from reliamq.spi import Confirmation, GroupSpec, NotPermitted, TopicSpec
from reliamq_kafka.catalog.internal_topics import DEAD_LETTERS_TOPIC, DELAYS_TOPIC, GROUPS_TOPIC
from reliamq_kafka.delays.queue import DelayedRetry, open_delay_queue
from reliamq_kafka.settings import KafkaSettings, read_settings
from reliamq_kafka.status import open_status
from reliamq_kafka.storage.retention import trim_topic
from reliamq_kafka.wire.admin import open_admin
from reliamq_kafka.wire.records import headers_of
from tests.backends.kafka.conftest import log_of, message
from tests.backends.kafka.test_delays import Stored
from tests.integrations.cli import RELIAMQ
from tests.support.servers.kafka import PASSWORD, RESTRICTED, KafkaCluster

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("kafka")]

KINDS = {"topic": 2, "group": 3}
OPERATIONS = {"Read": 3, "Write": 4, "Create": 5, "Delete": 6, "Describe": 8, "DescribeConfigs": 10}
ANY, ALLOW, LITERAL = 1, 3, 3

Right = tuple[str, str]
"""Operation, and on what."""
STARTS = [
    ("DescribeConfigs", "topic TOPIC"),
    ("Read", f"topic {GROUPS_TOPIC}"),
    ("DescribeConfigs", f"topic {GROUPS_TOPIC}"),
]
ROLES: dict[str, list[Right]] = {
    "declares": [
        *STARTS,
        ("Create", "topic TOPIC"),
        ("Read", "topic TOPIC"),
        ("Write", f"topic {GROUPS_TOPIC}"),
    ],
    "publishes": [*STARTS, ("Write", "topic TOPIC")],
    "works": [
        *STARTS,
        ("Read", "topic TOPIC"),
        ("Read", "group mail@TOPIC"),
        ("Write", f"topic {DEAD_LETTERS_TOPIC}"),
    ],
    "brings late retries back": [
        ("Write", "topic TOPIC"),
        ("Read", f"topic {DELAYS_TOPIC}"),
        ("Write", f"topic {DELAYS_TOPIC}"),
        ("Read", f"group {DELAYS_TOPIC}"),
    ],
    "trims": [
        ("Delete", "topic TOPIC"),
        ("Delete", f"topic {DELAYS_TOPIC}"),
        ("Describe", "group *"),
    ],
}
"""As docs/brokers/kafka.md has them."""


class Order(BaseModel):
    number: int


async def permit(settings: KafkaSettings, rights: Sequence[Right], topic: str) -> None:
    """Let the restricted user do this and nothing else."""
    principal = f"User:{RESTRICTED}"
    everything = (ANY, None, ANY, principal, None, ANY, ANY)
    async with open_admin(settings) as admin:
        await admin._client._send_request(DeleteAclsRequest(*everything))  # type: ignore[arg-type]
        for operation, of in rights:
            kind, _, name = of.replace("TOPIC", topic).partition(" ")
            wanted = (KINDS[kind], name, LITERAL, principal, "*", OPERATIONS[operation], ALLOW)
            (answer,) = (await admin._client._send_request(CreateAclsRequest(*wanted))).creation_responses
            assert not answer[0], answer
        for broker in await admin.brokers():  # each hears of it by itself
            with anyio.fail_after(30):
                while await _count(admin._client, everything, broker.number) != len(set(rights)):
                    await anyio.sleep(0.02)


async def _count(client: object, wanted: tuple[object, ...], broker: int) -> int:
    answer = await client._send_request(DescribeAclsRequest(*wanted), broker)  # type: ignore[attr-defined,arg-type]
    return sum(len(acls) for *_, acls in answer.resources)


@pytest.fixture
def url(kafka: KafkaCluster) -> str:
    user = f"{RESTRICTED}:{quote(PASSWORD, safe='')}"
    authority = quote(str(kafka.certificate_authority), safe="")
    return f"kafkas://{user}@{','.join(kafka.secure_addresses)}?mechanism=PLAIN&partitions=3&ca_file={authority}"


def application(url: str, name: str) -> tuple[Reliamq, list[int]]:
    app, handled = Reliamq(Settings(broker=url)), list[int]()
    topic = app.topic(name, Order, retention=timedelta(0))

    @app.handler(topic, group="mail", effects="repeatable")
    async def send_mail(order: Order) -> None:
        handled.append(order.number)

    return app, handled


async def publish(url: str, name: str) -> None:
    app, _ = application(url, name)
    async with app:
        await app.topics[name].publish(Order(number=1))


async def work(url: str, name: str) -> None:
    """Until something is handled."""
    app, handled = application(url, name)
    stop = anyio.Event()
    async with app, anyio.create_task_group() as tasks:
        tasks.start_soon(app.run_worker, stop)
        with anyio.fail_after(60):
            while not handled:
                await anyio.sleep(0.05)
        stop.set()


async def declare(url: str, name: str) -> None:
    await application(url, name)[0].declare()


async def test_each_role_needs_its_documented_rights_and_nothing_more(
    kafka: KafkaCluster, settings: KafkaSettings, url: str, caplog: pytest.LogCaptureFixture
) -> None:
    await declare(kafka.url, f"permitted-{uuid.uuid4()}")  # the topics that are reliamq's own
    name = f"permitted-{uuid.uuid4()}"
    for role, do in (("declares", declare), ("publishes", publish), ("works", work)):
        await permit(settings, ROLES[role], name)
        await do(url, name)
    async with open_status(read_settings(url, {})) as reader:  # as a worker, who may not read reliamq's own topics
        (status,) = await reader.read([TopicSpec(name, (GroupSpec("mail"),))])
    assert (status.unfinished, status.dead_letters, "retrying" in status.estimates) == (0, None, True)
    await permit(settings, [*ROLES["works"], *ROLES["brings late retries back"]], name)
    await bring_back_a_late_retry(read_settings(url, {}), settings, name)
    await permit(settings, [*ROLES["works"], *ROLES["trims"]], name)
    assert sum((await trim(url, name)).values()) == 1


async def bring_back_a_late_retry(restricted: KafkaSettings, settings: KafkaSettings, topic: str) -> None:
    one = message(topic, "late")
    record = Stored(one.body, one.key, headers_of(one))
    async with open_delay_queue(restricted) as delays:
        late = DelayedRetry(topic, "mail", record, Attempts(failures=1), timedelta(seconds=1))
        (outcome,) = await delays.postpone([late], deadline=time.monotonic() + 20)
        assert isinstance(outcome, Confirmation)
        with anyio.fail_after(60):
            while sum(map(len, await log_of(settings, topic))) < 2:
                await anyio.sleep(0.2)


async def trim(url: str, topic: str) -> Mapping[int, int]:
    restricted = read_settings(url, {})
    async with open_admin(restricted) as admin:
        return await trim_topic(admin, restricted, topic)


async def test_whoever_may_not_see_every_group_removes_nothing(
    kafka: KafkaCluster, settings: KafkaSettings, url: str
) -> None:
    """C9: Kafka hides the others."""
    name = f"permitted-{uuid.uuid4()}"
    await publish(kafka.url, name)
    await work(kafka.url, name)
    may_remove = [("Delete", "topic TOPIC"), ("Describe", "group mail@TOPIC")]
    await permit(settings, [*ROLES["works"], *may_remove], name)

    with pytest.raises(NotPermitted, match=r"Describe on group '\*'"):
        await trim(url, name)


FEWER = [(role, right) for role in ("declares", "publishes", "works") for right in ROLES[role]]


@pytest.mark.soak
@pytest.mark.parametrize(
    ("role", "right"), FEWER, ids=[f"{role} without {' on '.join(right)}" for role, right in FEWER]
)
async def test_without_one_of_its_rights_a_role_ends_at_once_and_names_it(
    kafka: KafkaCluster, settings: KafkaSettings, url: str, role: str, right: Right
) -> None:
    name = f"permitted-{uuid.uuid4()}"
    await declare(kafka.url, f"permitted-{uuid.uuid4()}" if role == "declares" else name)
    await permit(settings, [one for one in ROLES[role] if one != right], name)
    do = {"declares": declare, "publishes": publish, "works": work}[role]

    with pytest.raises((NotPermitted, ExceptionGroup)) as refused, anyio.fail_after(20):
        await do(url, name)

    kind, _, resource = right[1].replace("TOPIC", name).partition(" ")
    error = refused.value
    while isinstance(error, ExceptionGroup):
        (error,) = error.exceptions
    assert isinstance(error, NotPermitted)
    assert right[0] in error.right
    assert f"{kind} '{resource}'" in str(error)


COMMANDS = {
    "run": [sys.executable, "-m", "reliamq.cli.worker_process", "service:app"],  # each worker that it starts
    "relay": [*RELIAMQ, "relay", "service:app"],
    "publish": [*RELIAMQ, "publish", "TOPIC", "--app", "service:app", "--file", "orders.jsonl"],
    "audit": [*RELIAMQ, "audit", "service:app"],
}


@pytest.mark.parametrize(
    "command", ["run", *(pytest.param(one, marks=pytest.mark.soak) for one in ("audit", "relay", "publish"))]
)
async def test_a_command_without_a_right_ends_with_2_and_names_it(
    kafka: KafkaCluster, settings: KafkaSettings, url: str, command: str, tmp_path: Path
) -> None:
    name = f"permitted-{uuid.uuid4()}"
    await declare(kafka.url, name)
    await permit(settings, STARTS, name)
    (tmp_path / "orders.jsonl").write_text('{"number": 1}\n')
    (tmp_path / "service.py").write_text(
        "from pydantic import BaseModel\nfrom reliamq import Reliamq\n"
        "class Order(BaseModel):\n    number: int\napp = Reliamq()\n"
        f"orders = app.topic({name!r}, Order)\n"
        "@app.handler(orders, group='mail', effects='repeatable')\nasync def send_mail(order: Order) -> None: ...\n"
    )
    arguments = [argument.replace("TOPIC", name) for argument in COMMANDS[command]]
    environment = {**os.environ, "RELIAMQ_BROKER": url, "RELIAMQ_DATABASE": f"sqlite:///{tmp_path}/orders.db"}

    with anyio.fail_after(60):
        done = await anyio.run_process(arguments, cwd=tmp_path, env=environment, check=False)

    assert done.returncode == 2, done.stderr.decode()
    needed = "Describe" if command == "audit" else "Write or Read"
    assert f"{needed} on topic '{name}'" in done.stderr.decode()
    assert "kafka-acls.sh" in done.stderr.decode()
