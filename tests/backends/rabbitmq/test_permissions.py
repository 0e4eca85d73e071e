"""Users with exactly the permissions in docs/brokers/rabbitmq.md work, and fail with one permission less."""

from __future__ import annotations

import asyncio
import os
import uuid
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path

import aio_pika
import anyio
import pytest
from pydantic import BaseModel
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession

from reliamq import Reliamq, outbox
from reliamq.backends import open_backend
from reliamq.database import open_engine
from reliamq.settings import Settings
from reliamq.spi import GroupSpec, NotPermitted, Severity, TopicSpec
from tests.support.broker_app import running_worker
from tests.support.brokers import on_rabbitmq
from tests.support.forked_cli import run_forked
from tests.support.outbox import running
from tests.support.servers.rabbitmq import RabbitmqCluster
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.full, pytest.mark.xdist_group("rabbitmq")]

Permissions = Mapping[str, str]
NOTHING = dict.fromkeys(("configure", "write", "read"), "^$")
DECLARES = dict.fromkeys(NOTHING, r"^(TOPIC|TOPIC/facts|GROUP@TOPIC.*|reliamq\..*|amq\.default)$")
PUBLISHES = NOTHING | {"write": r"^(TOPIC|amq\.default)$", "read": "^TOPIC/facts$"}
WORKS = {
    "configure": r"^reliamq\..*$",
    "write": r"^(GROUP@TOPIC.*|reliamq\..*|amq\.default)$",
    "read": r"^(GROUP@TOPIC.*|reliamq\..*|TOPIC/facts)$",
}
"""The permissions that version 0.2 documented. Deployed users have exactly these, so never extend them."""
COORDINATES = {
    "configure": r"^reliamq\.metadata$",
    "write": PUBLISHES["write"],
    "read": r"^(TOPIC/facts|reliamq\.metadata)$",
}
"""The permissions that are now documented for a publisher."""
APPLICATION = """
from pydantic import BaseModel
from reliamq import Reliamq

class OrderPlaced(BaseModel):
    order: int

app = Reliamq()
orders = app.topic("TOPIC", OrderPlaced, key=lambda order: str(order.order))

@app.handler(orders, group="accounting", effects="repeatable")
async def apply_order(order: OrderPlaced) -> None: ...
"""


class OrderPlaced(BaseModel):
    order: int
    account: str


@dataclass
class Deployment:
    """A topic on the cluster. `handled` has the numbers of the handled orders."""

    rabbitmq: RabbitmqCluster
    folder: Path
    topic: str = field(default_factory=lambda: f"orders-{uuid.uuid4()}")
    handled: list[int] = field(default_factory=list)

    def substitute(self, text: str) -> str:
        """Replace the placeholders for the topic and its group."""
        return text.replace("GROUP", "accounting").replace("TOPIC", self.topic)

    @contextmanager
    def user(self, permissions: Permissions) -> Iterator[str]:
        """Yield the URL for a user with these permissions."""
        with self.rabbitmq.user(**{kind: self.substitute(names) for kind, names in permissions.items()}) as name:
            broker = replace(on_rabbitmq(self.rabbitmq), url=self.rabbitmq.url_as(name))
            yield broker.url_with(partitions=1, request_timeout_seconds=60)

    def app(self, url: str) -> Reliamq:
        """Create the README's application."""
        app = Reliamq(Settings(broker=url, database=f"sqlite:///{self.folder}/orders.db"))
        orders = app.topic(self.topic, OrderPlaced, key=lambda order: order.account)

        @app.handler(orders, group="accounting", effects="transaction")
        async def apply_order(order: OrderPlaced, session: AsyncSession) -> None:
            self.handled.append(order.order)

        return app


@pytest.fixture
async def deployment(rabbitmq: RabbitmqCluster, tmp_path: Path) -> Deployment:
    """A topic that a user with the documented permissions has declared."""
    deployment = Deployment(rabbitmq, tmp_path)
    with deployment.user(DECLARES) as url:
        async with deployment.app(url):
            pass
    return deployment


async def test_the_documented_permissions_suffice_to_publish_relay_consume_and_audit(
    deployment: Deployment, version: str
) -> None:
    """A declared topic needs no configure permission."""
    with deployment.user(PUBLISHES) as url:
        app = deployment.app(url)
        async with app, open_engine(str(app.settings.database)) as engine:
            orders = app.topics[deployment.topic]
            await orders.publish(OrderPlaced(order=1, account="a"))
            async with AsyncSession(engine) as session, session.begin():
                outbox.add(session, orders, OrderPlaced(order=2, account="b"))
            await relay_all(app, engine)
    with deployment.user(WORKS) as url:
        app = deployment.app(url)
        async with app, running_worker(app):
            await eventually(lambda: sorted(deployment.handled) == [1, 2])
            if version == "4.2.6":  # only a passive declare returns the length of a queue
                with pytest.raises(NotPermitted, match="configure access to queue"):
                    await app.status()
            else:
                assert [status.dead_letters for status in (await app.status()).groups] == [0]
    with deployment.user(NOTHING) as url:
        findings = await deployment.app(url).audit()
        hidden = {finding.severity for finding in findings if finding.setting == "declaration"}
        assert findings
        assert hidden == (set() if version == "installed" else {Severity.UNSEEN})


async def test_a_worker_and_a_relay_of_a_closed_application_need_no_permission_to_declare(
    deployment: Deployment, caplog: pytest.LogCaptureFixture
) -> None:
    with deployment.user(PUBLISHES) as relay_url, deployment.user(WORKS) as worker_url:
        producer = deployment.app(relay_url)
        async with producer, producer.transaction() as session:
            outbox.add(session, producer.topics[deployment.topic], OrderPlaced(order=1, account="a"))

        relay = deployment.app(relay_url)
        relay.topic(f"undeclared-{uuid.uuid4()}", OrderPlaced)
        async with running(relay.run_relay, deployment.app(worker_url).run_worker):
            await eventually(lambda: deployment.handled == [1])

    assert "cannot declare the topics, so another process must" in caplog.text


async def test_the_documented_permissions_suffice_for_the_identity_and_the_groups(
    deployment: Deployment, version: str
) -> None:
    topic = deployment.topic
    with deployment.user(WORKS) as url:
        identity = await open_backend(url).read_identity()
        with pytest.raises(NotPermitted, match="configure access"):
            await open_backend(url).delete_group(topic, "accounting")

    with deployment.user(PUBLISHES) as url:
        assert (await open_backend(url).list_groups([topic]))[topic].names == {"accounting"}
        with pytest.raises(NotPermitted, match=r"reliamq\.identity"):
            await open_backend(url).read_identity()
    kinds = ["configure", "read"] if version == "4.2.6" else ["read"]
    with deployment.user(PUBLISHES | dict.fromkeys(kinds, r"^reliamq\.identity$")) as url:
        assert await open_backend(url).read_identity() == identity

    with deployment.user(DECLARES) as url:
        await open_backend(url).delete_group(topic, "accounting")
        assert not (await open_backend(url).list_groups([topic]))[topic].names


async def read_metadata(url: str) -> Mapping[str, object]:
    async with open_backend(url).metadata() as metadata:
        return await metadata.read()


async def test_the_documented_permissions_suffice_for_the_metadata_and_for_partitions(
    deployment: Deployment, version: str
) -> None:
    topic = deployment.topic
    for name, permissions in {"publisher": COORDINATES, "worker": WORKS}.items():
        with deployment.user(permissions) as url:
            async with open_backend(url).metadata() as metadata:
                assert await metadata.write(name, b"", revision=0)
            for entries in await asyncio.gather(*(read_metadata(url) for _ in range(8))):  # some get a direct reply
                assert "publisher" in entries

            if name == "worker" or version == "installed":  # otherwise the user cannot see the group
                assert await open_backend(url).count_partitions([topic]) == {topic: 1}
            with pytest.raises(NotPermitted, match="configure access"):
                await open_backend(url).add_partitions(topic, 2, dry_run=True)

    with deployment.user(PUBLISHES) as url, pytest.raises(NotPermitted, match=r"reliamq\.metadata"):
        await read_metadata(url)

    with deployment.user(DECLARES) as url:
        await open_backend(url).add_partitions(topic, 2)
        assert await open_backend(url).count_partitions([topic]) == {topic: 2}


async def test_a_worker_without_permission_to_declare_records_its_existing_group(
    deployment: Deployment, version: str
) -> None:
    topic = deployment.topic
    async with await aio_pika.connect(deployment.rabbitmq.amqp_url()) as connection:
        channel = await connection.channel()
        await (await channel.get_queue(f"{topic}/facts")).purge()
        record_of_0_2 = aio_pika.Message(b'{"max_message_bytes": 10000000}')
        await channel.default_exchange.publish(record_of_0_2, f"{topic}/facts")

    with deployment.user(WORKS) as url:
        assert not (await open_backend(url).list_groups([topic]))[topic].names
        async with deployment.app(url):
            assert (await open_backend(url).list_groups([topic]))[topic].names == {"accounting"}


async def test_a_worker_runs_beside_a_group_on_which_it_has_no_permission(
    deployment: Deployment, version: str, caplog: pytest.LogCaptureFixture
) -> None:
    with deployment.user(dict.fromkeys(NOTHING, ".*")) as url:
        async with open_backend(url).storage() as storage:
            await storage.declare([TopicSpec(deployment.topic, (GroupSpec("shipping"),))])
        async with (app := deployment.app(url)):
            await app.topics[deployment.topic].publish(OrderPlaced(order=1, account="a"))

    with deployment.user(WORKS) as url:
        app = deployment.app(url)
        async with app, running_worker(app):
            await eventually(lambda: deployment.handled == [1])
            if version != "4.2.6":
                assert len((await app.status()).groups) == 1

    assert [record.getMessage() for record in caplog.records if record.levelname == "ERROR"] == []


async def relay_all(app: Reliamq, engine: AsyncEngine) -> None:
    async def is_outbox_empty() -> bool:
        async with engine.connect() as connection:
            return not await connection.scalar(text("SELECT count(*) FROM reliamq_outbox"))

    stop = anyio.Event()
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(app.run_relay, stop)
        await eventually(is_outbox_empty)
        stop.set()


async def test_each_missing_permission_fails_startup_and_is_named(deployment: Deployment) -> None:
    queues = "GROUP@TOPIC.*"
    own = r"reliamq\..*"
    default = r"amq\.default"
    missing = {
        "exchange 'TOPIC'": PUBLISHES | {"write": f"^{default}$"},
        "exchange 'amq.default'": PUBLISHES | {"write": "^TOPIC$"},
        "queue 'TOPIC/facts'": PUBLISHES | {"read": "^$"},
        "configure access to queue 'reliamq.dead-letters'": WORKS | {"configure": "^$"},
        "write access to exchange 'GROUP@TOPIC/members'": WORKS | {"write": f"^({own}|{default})$"},
        "write access to queue 'reliamq.member-": WORKS | {"write": f"^({queues}|{default})$"},
        "read access to queue 'reliamq.member-": WORKS | {"read": f"^({queues}|TOPIC/facts)$"},
        "read access to queue 'GROUP@TOPIC/0'": WORKS | {"read": f"^({own}|TOPIC/facts)$"},
    }
    for name, permissions in missing.items():
        with deployment.user(permissions) as url, anyio.fail_after(TIMEOUT_SECONDS):
            assert deployment.substitute(name) in await startup_errors(deployment.app(url))


async def startup_errors(app: Reliamq) -> str:
    """Start a worker, and return its permission errors."""
    errors = ""
    try:
        async with app:
            await app.run_worker(anyio.Event())
    except* NotPermitted as group:
        errors = str(group.exceptions)
    return errors


@pytest.mark.parametrize(
    ("command", "permissions", "name"),
    [
        (
            ["run", "orders:app"],
            WORKS | {"read": r"^(reliamq\..*|TOPIC/facts)$"},
            "read access to queue 'GROUP@TOPIC/0'",
        ),
        (["relay", "orders:app"], PUBLISHES | {"write": r"^amq\.default$"}, "write access to exchange 'TOPIC'"),
        (
            ["publish", "TOPIC", "--file", "orders.ndjson", "--app", "orders:app"],
            NOTHING,
            "read access to queue 'TOPIC/facts'",
        ),
        (["audit", "orders:app"], None, "there is no virtual host 'closed' for user"),
    ],
    ids=["run", "relay", "publish", "audit"],
)
async def test_commands_exit_with_code_2_and_name_the_missing_permission(
    deployment: Deployment, command: list[str], permissions: Permissions | None, name: str
) -> None:
    (deployment.folder / "orders.py").write_text(APPLICATION.replace("TOPIC", deployment.topic))
    (deployment.folder / "orders.ndjson").write_text('{"order": 1}')
    with deployment.user(permissions or NOTHING) as url:
        broker = url if permissions is not None else url.replace(deployment.rabbitmq.virtual_host, "closed")
        environment = {**os.environ, "RELIAMQ_BROKER": broker, "RELIAMQ_DATABASE": "sqlite:///orders.db"}
        result = run_forked(
            [deployment.substitute(part) for part in command],
            folder=deployment.folder,
            files=deployment.folder,
            environment=environment,
        )
    assert result.returncode == 2, result.stderr
    assert deployment.substitute(name) in result.stderr.splitlines()[-1]
