"""The documented ACL permissions suffice for each task, and the error for a missing permission names it."""

from __future__ import annotations

import re
import subprocess
import sys
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager
from datetime import timedelta
from html import unescape
from pathlib import Path

import pytest

from reliamq import Reliamq, Settings
from reliamq.spi import (
    Ack,
    BrokerUnavailable,
    Confirmation,
    Durability,
    GroupSpec,
    NotPermitted,
    Rejection,
    Retry,
    Severity,
    TopicSpec,
)
from reliamq_redis.catalog.dead_letters import open_dead_letters
from reliamq_redis.catalog.groups import delete_group, list_groups
from reliamq_redis.catalog.identity import read_identity
from reliamq_redis.consuming.subscription import open_subscription
from reliamq_redis.leases.provider import RedisLeases
from reliamq_redis.pending import list_pending
from reliamq_redis.publisher import open_publisher
from reliamq_redis.settings import RedisSettings, read_settings
from reliamq_redis.status import open_status
from reliamq_redis.storage.storage import open_storage
from tests import ROOT
from tests.backends.redis.helpers import LEASE, deadline_in, declare, make_message, receive, record_of
from tests.backends.redis.versions import on_every_version
from tests.integrations.cli import RELIAMQ
from tests.integrations.cli.test_run import log_of, running_worker
from tests.support import broker_app
from tests.support.broker_app import Order
from tests.support.docs import PAYMENTS_TABLE, payments, quickstart
from tests.support.servers.redis import RedisServers
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually, wait_until

pytestmark = pytest.mark.anyio
DOCUMENTATION = ROOT / "docs" / "brokers/redis.md"
SECOND = timedelta(seconds=1)
RETENTION = timedelta(milliseconds=1)


def documented_permissions() -> Mapping[str, Sequence[str]]:
    """Return the documented permissions of each task."""
    rows = re.findall(r"^\| ([a-z ,]+) \| <code>(.+)</code> \|$", unescape(DOCUMENTATION.read_text()), re.MULTILINE)
    return {task: permissions.split() for task, permissions in rows}


PERMISSIONS = documented_permissions()
PERMISSIONS_OF_0_2 = {
    "all tasks": "+ping +client|setname +hgetall +smembers +xinfo|groups",
    "declare topics and groups": "+eval +evalsha +hsetnx +sadd +xgroup|create",
    "publish, relay": "+eval +evalsha +exists +xadd +command|info +wait +waitaof",
    "consume": (
        "+eval +evalsha +time +exists +del +hget +hmget +hset +hdel +hincrby +zadd +zrange +zrangebyscore +zrem "
        "+zremrangebyscore +xread +xreadgroup +xack +xadd +xpending +xrevrange +xtrim +command|info +wait +waitaof"
    ),
    "use leases and locks": "+eval +evalsha +time +hmget +hset +hdel +pexpire +command|info +wait +waitaof",
    "list, replay and drop dead letters": "+eval +evalsha +zrange +zscore +zrem +del",
    "status, gauges": "+time +hmget +zcard +zcount +zrange +zrangebyscore +xpending +xrange +xinfo|stream",
    "audit": "+info +config|get +command|info +type +pttl +xinfo|stream +xpending +xrange",
}
"""Deployed users have exactly these, so never extend them."""


def unused_wait(servers: RedisServers) -> str:
    """Return the permission that this server does not need. Where WAITAOF exists, WAIT only shortens the latency."""
    return "+wait" if servers.has_waitaof else "+waitaof"


@contextmanager
def user(servers: RedisServers, permissions: Sequence[str]) -> Iterator[RedisSettings]:
    """Settings of a user that has these permissions, and no others, on reliamq's keys."""
    name = f"user-{uuid.uuid4().hex}"
    password = uuid.uuid4().hex
    known = [permission for permission in permissions if permission != unused_wait(servers)]
    port = servers.ports[servers.primary].plain
    with servers.client(servers.primary) as primary, servers.client(servers.replica) as replica:
        for client in (primary, replica):
            client.execute_command("ACL SETUSER", name, "on", f">{password}", "resetchannels", "~reliamq:*", *known)
        try:
            yield read_settings(f"redis://{name}:{password}@127.0.0.1:{port}", {"trim_interval_seconds": 0.1})
        finally:
            for client in (primary, replica):
                client.execute_command("ACL DELUSER", name)


def url_of(settings: RedisSettings) -> str:
    assert settings.password is not None
    return settings.url.replace("://", f"://{settings.username}:{settings.password.get_secret_value()}@")


# --- Tasks ----------------------------------------------------------------------------------------------------------


async def declare_new_topic(settings: RedisSettings, topic: str) -> None:
    await declare(settings, "g")


async def redeclare(settings: RedisSettings, topic: str) -> None:
    async with open_storage(settings) as storage:
        assert await storage.declare([TopicSpec(topic, (GroupSpec("g"),), retention=RETENTION)]) == []


async def publish(settings: RedisSettings, topic: str) -> None:
    await redeclare(settings, topic)
    async with open_publisher(settings) as publisher:
        (outcome,) = await publisher.send([make_message(topic, "one")], deadline=deadline_in(TIMEOUT_SECONDS))
    assert isinstance(outcome, Confirmation)


async def consume(settings: RedisSettings, topic: str) -> None:
    """Settle messages in every possible way."""
    await redeclare(settings, topic)
    async with open_dead_letters(settings) as dead_letters, open_subscription(settings, topic, "g", LEASE) as consumer:
        deliveries = await receive(consumer, 3)
        (outcome,) = await dead_letters.add([record_of(topic, "dead")], deadline=deadline_in(TIMEOUT_SECONDS))
        assert isinstance(outcome, Confirmation)
        delayed = Retry(deliveries[1], timedelta(seconds=31), keep_order=False)
        assert not await consumer.settle(
            [Ack(deliveries[0]), delayed, Retry(deliveries[2], SECOND / 10, keep_order=True)]
        )
        (again,) = await receive(consumer, 1)
        assert not await consumer.settle([Ack(again)])


async def hold_lock(settings: RedisSettings, topic: str) -> None:
    assert settings.password is not None
    secret = {"username": settings.username, "password": settings.password.get_secret_value()}
    leases = RedisLeases(settings.url, secret, Durability.REPLICATED)
    async with leases.lock() as lock, lock.hold(topic, lease=LEASE, wait=LEASE):
        pass


async def manage_dead_letters(settings: RedisSettings, topic: str) -> None:
    async with open_dead_letters(settings) as dead_letters:
        found = await dead_letters.find(topic=topic)
        assert await dead_letters.remove(found) == len(found) > 0


async def audit(settings: RedisSettings, topic: str) -> None:
    async with open_storage(settings) as storage:
        found = await storage.audit([TopicSpec(topic, (GroupSpec("g"),), retention=RETENTION)])
    if unseen := [finding.fix for finding in found if finding.severity is Severity.UNSEEN]:
        raise PermissionError("; ".join(unseen))


async def read_status(settings: RedisSettings, topic: str) -> None:
    async with open_status(settings) as reader:
        (status,) = await reader.read([TopicSpec(topic, (GroupSpec("g"),))])
    assert (status.retrying > 0, status.unfinished > status.retrying) == (True, True)

    listing = (await list_pending(settings, [(topic, "g")]))[topic, "g"]
    assert listing.retrying_ids


Task = Callable[[RedisSettings, str], Awaitable[None]]
TASKS: Mapping[str, Task] = {
    "all tasks": redeclare,
    "declare topics and groups": declare_new_topic,
    "publish, relay": publish,
    "consume": consume,
    "use leases and locks": hold_lock,
    "list, replay and drop dead letters": manage_dead_letters,
    "status, gauges": read_status,
    "audit": audit,
}


@asynccontextmanager
async def populated_topic(settings: RedisSettings) -> AsyncIterator[str]:
    """Yield a topic with unread and pending messages, a delayed retry and a dead letter."""
    topic = await declare(settings, "g", retention=RETENTION)
    async with open_publisher(settings) as publisher, open_dead_letters(settings) as dead_letters:
        await publisher.send(
            [make_message(topic, f"{number}", f"{number}") for number in range(20)],
            deadline=deadline_in(TIMEOUT_SECONDS),
        )
        async with open_subscription(settings, topic, "g", LEASE) as consumer:
            delayed, _, *others = await receive(consumer, 20)
            await consumer.settle([Retry(delayed, timedelta(hours=1), keep_order=False), *map(Ack, others)])
        await publisher.send(
            [make_message(topic, f"{number}", f"{number}") for number in range(20)],
            deadline=deadline_in(TIMEOUT_SECONDS),
        )
        await dead_letters.add([record_of(topic, "dead")], deadline=deadline_in(TIMEOUT_SECONDS))
        yield topic
        await dead_letters.remove(await dead_letters.find(topic=topic))


def test_the_tested_tasks_are_the_documented_ones() -> None:
    assert PERMISSIONS.keys() == {*TASKS, "store the identity", "delete groups", "write metadata", "add partitions"}


@pytest.mark.parametrize("task", TASKS)
@on_every_version
@pytest.mark.full
async def test_the_documented_permissions_of_a_task_suffice(
    servers: RedisServers, settings: RedisSettings, task: str
) -> None:
    async with populated_topic(settings) as topic:
        with user(servers, [*PERMISSIONS["all tasks"], *PERMISSIONS[task]]) as restricted:
            await TASKS[task](restricted, topic)


@on_every_version
@pytest.mark.full
async def test_the_documented_permissions_suffice_for_the_identity_and_the_groups(
    servers: RedisServers, settings: RedisSettings
) -> None:
    common = PERMISSIONS["all tasks"]
    async with populated_topic(settings) as topic:
        with user(servers, common) as reader:
            with pytest.raises(NotPermitted):
                await read_identity(reader)
            with user(servers, [*common, *PERMISSIONS["store the identity"]]) as writer:
                assert await read_identity(writer) == await read_identity(reader)

            with user(servers, [*common, *PERMISSIONS["consume"]]) as worker, pytest.raises(NotPermitted):
                await delete_group(worker, topic, "g", ())
            assert (await list_groups(reader, [topic], ()))[topic].names == {"g"}

            with user(servers, [*common, *PERMISSIONS["delete groups"]]) as operator:
                await delete_group(operator, topic, "g", ())
            assert not (await list_groups(reader, [topic], ()))[topic].names


def permissions_of_0_2(*tasks: str) -> list[str]:
    return [permission for task in ("all tasks", *tasks) for permission in PERMISSIONS_OF_0_2[task].split()]


@pytest.mark.parametrize("task", PERMISSIONS_OF_0_2)
@pytest.mark.full
async def test_the_permissions_that_version_0_2_documented_still_suffice(
    servers: RedisServers, settings: RedisSettings, task: str
) -> None:
    async with populated_topic(settings) as topic:
        with user(servers, permissions_of_0_2(task)) as restricted:
            await TASKS[task](restricted, topic)


@pytest.mark.full
async def test_a_publisher_and_a_worker_start_with_the_permissions_of_version_0_2(
    servers: RedisServers, topic: str, tmp_path: Path
) -> None:
    handled: list[Order] = []

    def create_app(restricted: RedisSettings) -> Reliamq:
        app = Reliamq(Settings(broker=url_of(restricted), database=f"sqlite:///{tmp_path}/orders.db"))

        @app.handler(app.topic(topic, Order), group="g", effects="repeatable")
        async def record(order: Order) -> None:
            handled.append(order)

        return app

    with user(servers, permissions_of_0_2("publish, relay")) as restricted:
        async with create_app(restricted) as app:
            await app.topics[topic].publish(Order(number=1, account="a"))

    with user(servers, permissions_of_0_2("consume")) as restricted:
        async with create_app(restricted) as app, broker_app.running_worker(app):
            await eventually(lambda: handled)


async def test_the_permissions_that_version_0_1_documented_still_suffice(
    servers: RedisServers, settings: RedisSettings
) -> None:
    categories = "+@stream +@hash +@sortedset +@set +@scripting +@connection"
    commands = "+wait +waitaof +exists +del +time +command +pexpire +info +config|get +pttl +type"
    async with populated_topic(settings) as topic:
        with user(servers, [*categories.split(), *commands.split()]) as restricted:
            for task in TASKS.values():
                await task(restricted, topic)


@pytest.mark.parametrize("task", TASKS)
@on_every_version
@pytest.mark.full
async def test_a_missing_permission_is_named_in_the_error(
    servers: RedisServers, settings: RedisSettings, task: str
) -> None:
    errors = {}
    required = {*PERMISSIONS[task]} - {unused_wait(servers), "+eval"}  # EVAL is needed only for uncached scripts
    required -= {"+xinfo|stream"} if task == "status, gauges" else set()  # needed only if the lag is unknown
    async with populated_topic(settings) as topic:
        for permission in sorted(required, reverse=True):  # without 'del' a dead letter is half removed
            with user(servers, [*{*PERMISSIONS["all tasks"], *PERMISSIONS[task]} - {permission}]) as restricted:
                errors[permission] = await error_of(TASKS[task](restricted, topic))
    unnamed = {permission: text for permission, text in errors.items() if permission[1:] not in text}
    assert {
        permission for permission, text in unnamed.items() if "user_script" not in text
    } == set()  # Redis 7.0 omits it


async def error_of(task: Awaitable[None]) -> str:
    """Return the text of the error that a task raises."""
    try:
        await task
    except (NotPermitted, PermissionError, BrokerUnavailable) as error:
        return str(error)
    return "nothing"


async def test_a_revoked_permission_is_not_attributed_to_the_message(
    servers: RedisServers, settings: RedisSettings, topic: str
) -> None:
    """O5: otherwise a relay would park its row."""
    with user(servers, [*PERMISSIONS["all tasks"], *PERMISSIONS["publish, relay"]]) as restricted:
        async with open_publisher(restricted) as publisher:
            for permission, expected in (("-xadd", Rejection), ("+xadd", Confirmation)):
                with servers.client(servers.primary) as primary:
                    primary.execute_command("ACL SETUSER", restricted.username, permission)
                (outcome,) = await publisher.send([make_message(topic, "one")], deadline=deadline_in(TIMEOUT_SECONDS))
                assert isinstance(outcome, expected)
                if isinstance(outcome, Rejection):
                    assert isinstance(outcome.cause, NotPermitted)


# --- Applications ---------------------------------------------------------------------------------------------------


PLACE = f"""
import asyncio
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession
from reliamq.database import open_engine
from orders import OrderPlaced, app, place_order

async def main():
    await app.create_tables()
    async with open_engine(app.settings.database) as engine, AsyncSession(engine) as session, session.begin():
        await session.execute(text("{PAYMENTS_TABLE}"))
        await place_order(session, OrderPlaced(order=1, account="relayed", amount=1))

asyncio.run(main())
"""
APPLICATION = ("all tasks", "publish, relay", "consume", "audit")


def configure(folder: Path, settings: RedisSettings, topic: str) -> None:
    """Write the README's application, with this user and an existing topic."""
    url = url_of(settings)
    (folder / "orders.py").write_text(quickstart().replace('topic("orders"', f'topic("{topic}"'))
    (folder / "reliamq.toml").write_text(f'broker = "{url}"\ndatabase = "sqlite:///orders.db"\n')


def run_command(folder: Path, *arguments: str, text: str = "") -> subprocess.CompletedProcess[str]:
    return subprocess.run(arguments, cwd=folder, input=text, capture_output=True, text=True, timeout=TIMEOUT_SECONDS)


@pytest.mark.soak
async def test_the_readme_application_runs_without_permission_to_declare(
    servers: RedisServers, settings: RedisSettings, tmp_path: Path
) -> None:
    topic = await declare(settings, "accounting")
    with user(servers, [permission for task in APPLICATION for permission in PERMISSIONS[task]]) as restricted:
        configure(tmp_path, restricted, topic)
        assert run_command(tmp_path, sys.executable, "-c", PLACE).returncode == 0
        with running_worker(tmp_path), running_worker(tmp_path, command="relay"):
            line = '{"order": 2, "account": "published", "amount": 1}'
            result = run_command(tmp_path, *RELIAMQ, "publish", topic, "--file", "-", "--app", "orders:app", text=line)
            assert "1 confirmed, 0 not" in result.stdout, result.stderr
            wait_until(lambda: sorted(payments(tmp_path)) == [("published", 1), ("relayed", 1)])
        assert "could-not-be-seen" not in log_of(tmp_path)


WORKER = (sys.executable, "-m", "reliamq.cli.worker_process", "orders:app")
"""The process that `reliamq run` starts. Its exit code 2 also ends the supervisor."""


@pytest.mark.parametrize(
    ("arguments", "permission"),
    [(WORKER, "+xack"), pytest.param((*RELIAMQ, "relay", "orders:app"), "+xadd", marks=pytest.mark.soak)],
    ids=["run", "relay"],
)
@pytest.mark.full
async def test_a_command_exits_with_an_error_that_names_the_missing_permission(
    servers: RedisServers, settings: RedisSettings, tmp_path: Path, arguments: Sequence[str], permission: str
) -> None:
    topic = await declare(settings, "accounting")
    granted = [name for task in APPLICATION for name in PERMISSIONS[task] if name != permission]
    with user(servers, granted) as restricted:
        configure(tmp_path, restricted, topic)
        result = run_command(tmp_path, *arguments)
    assert result.returncode == 2
    assert f"ACL SETUSER {restricted.username} {permission}" in result.stderr
