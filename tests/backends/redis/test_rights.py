"""What a user may do: with the rights that the documentation names for a task it works, with one less that is said."""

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

from reliamq.spi import (
    Ack,
    BrokerUnavailable,
    Confirmation,
    Delivery,
    Durability,
    GroupSpec,
    NotPermitted,
    Rejection,
    Retry,
    Severity,
    Subscription,
    TopicSpec,
)
from reliamq_redis.catalog.dead_letters import open_dead_letters
from reliamq_redis.consuming.subscription import open_subscription
from reliamq_redis.leases.provider import RedisLeases
from reliamq_redis.pending import list_pending
from reliamq_redis.publisher import open_publisher
from reliamq_redis.settings import RedisSettings, read_settings
from reliamq_redis.status import open_status
from reliamq_redis.storage.storage import open_storage
from tests import ROOT
from tests.backends.redis.steps import LEASE, declare, message, record_of, soon
from tests.integrations.cli import RELIAMQ
from tests.integrations.cli.test_run import log_of, running_worker, wait_until
from tests.support.docs import PAYMENTS_TABLE, payments, quickstart
from tests.support.servers.redis import RedisServers

pytestmark = pytest.mark.anyio
DOCUMENTATION = ROOT / "docs" / "brokers/redis.md"
SECOND, KEPT = timedelta(seconds=1), timedelta(milliseconds=1)


def documented() -> Mapping[str, Sequence[str]]:
    """Return the documented rights of each task."""
    rows = re.findall(r"^\| ([a-z ,]+) \| <code>(.+)</code> \|$", unescape(DOCUMENTATION.read_text()), re.MULTILINE)
    return {task: rights.split() for task, rights in rows}


RIGHTS = documented()


def unused_wait(servers: RedisServers) -> str:
    """Return the right that this server does not need: Redis 7.0 lacks WAITAOF, and others do without WAIT."""
    return "+wait" if servers.name == "valkey" else "+waitaof"


@contextmanager
def user(servers: RedisServers, rights: Sequence[str]) -> Iterator[RedisSettings]:
    """Settings of a user that has these rights, and no others, on reliamq's keys."""
    name, password = f"user-{uuid.uuid4().hex}", uuid.uuid4().hex
    known = [one for one in rights if one != unused_wait(servers)]
    port = servers.ports[servers.primary].plain
    with servers.client(servers.primary) as primary, servers.client(servers.replica) as replica:
        for one in (primary, replica):
            one.execute_command("ACL SETUSER", name, "on", f">{password}", "resetchannels", "~reliamq:*", *known)
        try:
            yield read_settings(f"redis://{name}:{password}@127.0.0.1:{port}", {"trim_interval_seconds": 0.1})
        finally:
            for one in (primary, replica):
                one.execute_command("ACL DELUSER", name)


# --- the tasks ----------------------------------------------------------------------------------------------------


async def declare_anew(settings: RedisSettings, topic: str) -> None:
    await declare(settings, "g")


async def start_again(settings: RedisSettings, topic: str) -> None:
    async with open_storage(settings) as storage:
        assert await storage.declare([TopicSpec(topic, (GroupSpec("g"),), retention=KEPT)]) == []


async def publish(settings: RedisSettings, topic: str) -> None:
    await start_again(settings, topic)
    async with open_publisher(settings) as publisher:
        (outcome,) = await publisher.send([message(topic, "one")], deadline=soon())
    assert isinstance(outcome, Confirmation)


async def take(member: Subscription, count: int) -> Sequence[Delivery]:
    taken: list[Delivery] = []
    while len(taken) < count:
        taken += await member.receive(count - len(taken), max_bytes=1 << 20, wait=timedelta(seconds=30))
    return taken


async def work(settings: RedisSettings, topic: str) -> None:
    """Every way in which a message can end."""
    await start_again(settings, topic)
    async with open_dead_letters(settings) as dead_letters, open_subscription(settings, topic, "g", LEASE) as member:
        taken = await take(member, 3)
        (outcome,) = await dead_letters.add([record_of(topic, "dead")], deadline=soon())
        assert isinstance(outcome, Confirmation)
        away = Retry(taken[1], timedelta(seconds=31), keep_order=False)
        assert not await member.settle([Ack(taken[0]), away, Retry(taken[2], SECOND / 10, keep_order=True)])
        (again,) = await take(member, 1)
        assert not await member.settle([Ack(again)])


async def keep_a_lock(settings: RedisSettings, topic: str) -> None:
    assert settings.password is not None
    secret = {"username": settings.username, "password": settings.password.get_secret_value()}
    leases = RedisLeases(settings.url, secret, Durability.REPLICATED)
    async with leases.lock() as lock, lock.hold(topic, lease=LEASE, wait=LEASE):
        pass


async def see_to_dead_letters(settings: RedisSettings, topic: str) -> None:
    async with open_dead_letters(settings) as dead_letters:
        found = await dead_letters.find(topic=topic)
        assert await dead_letters.remove(found) == len(found) > 0


async def audit(settings: RedisSettings, topic: str) -> None:
    async with open_storage(settings) as storage:
        found = await storage.audit([TopicSpec(topic, (GroupSpec("g"),), retention=KEPT)])
    if unseen := [one.fix for one in found if one.severity is Severity.UNSEEN]:
        raise PermissionError("; ".join(unseen))


async def tell_status(settings: RedisSettings, topic: str) -> None:
    async with open_status(settings) as reader:
        (status,) = await reader.read([TopicSpec(topic, (GroupSpec("g"),))])
    assert (status.retrying > 0, status.unfinished > status.retrying) == (True, True)

    listing = (await list_pending(settings, [(topic, "g")]))[topic, "g"]
    assert listing.retrying_ids


Task = Callable[[RedisSettings, str], Awaitable[None]]
TASKS: Mapping[str, Task] = {
    "all tasks": start_again,
    "declare topics and groups": declare_anew,
    "publish, relay": publish,
    "consume": work,
    "use leases and locks": keep_a_lock,
    "list, replay and drop dead letters": see_to_dead_letters,
    "status, gauges": tell_status,
    "audit": audit,
}


@asynccontextmanager
async def filled(settings: RedisSettings) -> AsyncIterator[str]:
    """A topic with messages, some of which somebody had, a late retry, and a dead letter."""
    topic = await declare(settings, "g", retention=KEPT)
    async with open_publisher(settings) as publisher, open_dead_letters(settings) as dead_letters:
        await publisher.send([message(topic, f"{number}", f"{number}") for number in range(20)], deadline=soon())
        async with open_subscription(settings, topic, "g", LEASE) as member:
            away, _, *others = await take(member, 20)
            await member.settle([Retry(away, timedelta(hours=1), keep_order=False), *map(Ack, others)])
        await publisher.send([message(topic, f"{number}", f"{number}") for number in range(20)], deadline=soon())
        await dead_letters.add([record_of(topic, "dead")], deadline=soon())
        yield topic
        await dead_letters.remove(await dead_letters.find(topic=topic))


def test_each_task_that_is_tried_is_documented() -> None:
    assert RIGHTS.keys() == TASKS.keys()


@pytest.mark.parametrize("task", TASKS)
async def test_the_rights_that_are_documented_for_a_task_are_enough(
    servers: RedisServers, settings: RedisSettings, task: str
) -> None:
    async with filled(settings) as topic:
        with user(servers, [*RIGHTS["all tasks"], *RIGHTS[task]]) as theirs:
            await TASKS[task](theirs, topic)


async def test_users_with_the_rights_that_version_0_1_asked_for_go_on_working(
    servers: RedisServers, settings: RedisSettings
) -> None:
    categories = "+@stream +@hash +@sortedset +@set +@scripting +@connection"
    commands = "+wait +waitaof +exists +del +time +command +pexpire +info +config|get +pttl +type"
    async with filled(settings) as topic:
        with user(servers, [*categories.split(), *commands.split()]) as theirs:
            for task in TASKS.values():
                await task(theirs, topic)


@pytest.mark.parametrize("task", TASKS)
async def test_a_right_that_is_missing_for_a_task_is_named_at_once(
    servers: RedisServers, settings: RedisSettings, task: str
) -> None:
    said = {}
    tried = {*RIGHTS[task]} - {unused_wait(servers), "+eval"}  # which is needed for scripts that are new there
    tried -= {"+xinfo|stream"} if task == "status, gauges" else set()  # needed where Redis does not know a group's lag
    async with filled(settings) as topic:
        for right in sorted(tried, reverse=True):  # without 'del' a dead letter is half removed
            with user(servers, [*{*RIGHTS["all tasks"], *RIGHTS[task]} - {right}]) as theirs:
                said[right] = await refusal(TASKS[task](theirs, topic))
    unnamed = {right: words for right, words in said.items() if right[1:] not in words}
    assert {right for right, words in unnamed.items() if "user_script" not in words} == set()  # so says Redis 7.0


async def refusal(doing: Awaitable[None]) -> str:
    """Return the refusal that a task raises."""
    try:
        await doing
    except (NotPermitted, PermissionError, BrokerUnavailable) as error:
        return str(error)
    return "nothing"


async def test_a_message_is_not_to_blame_for_a_right_that_was_taken_from_whoever_publishes_it(
    servers: RedisServers, settings: RedisSettings, topic: str
) -> None:
    """O5: else a relay would park its row."""
    with user(servers, [*RIGHTS["all tasks"], *RIGHTS["publish, relay"]]) as theirs:
        async with open_publisher(theirs) as publisher:
            for right, came in (("-xadd", Rejection), ("+xadd", Confirmation)):
                with servers.client(servers.primary) as primary:
                    primary.execute_command("ACL SETUSER", theirs.username, right)
                (outcome,) = await publisher.send([message(topic, "one")], deadline=soon())
                assert isinstance(outcome, came)
                if isinstance(outcome, Rejection):
                    assert isinstance(outcome.cause, NotPermitted)


# --- whole applications -------------------------------------------------------------------------------------------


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
    """The application of the README, as that user, on a topic that is there."""
    assert settings.password is not None
    url = settings.url.replace("://", f"://{settings.username}:{settings.password.get_secret_value()}@")
    (folder / "orders.py").write_text(quickstart().replace('topic("orders"', f'topic("{topic}"'))
    (folder / "reliamq.toml").write_text(f'broker = "{url}"\ndatabase = "sqlite:///orders.db"\n')


def command(folder: Path, *words: str, text: str = "") -> subprocess.CompletedProcess[str]:
    return subprocess.run(words, cwd=folder, input=text, capture_output=True, text=True, timeout=60)


@pytest.mark.soak
async def test_the_application_of_the_readme_runs_as_a_user_who_may_declare_nothing(
    servers: RedisServers, settings: RedisSettings, tmp_path: Path
) -> None:
    topic = await declare(settings, "accounting")
    with user(servers, [right for task in APPLICATION for right in RIGHTS[task]]) as theirs:
        configure(tmp_path, theirs, topic)
        assert command(tmp_path, sys.executable, "-c", PLACE).returncode == 0
        with running_worker(tmp_path), running_worker(tmp_path, command="relay"):
            line = '{"order": 2, "account": "published", "amount": 1}'
            done = command(tmp_path, *RELIAMQ, "publish", topic, "--file", "-", "--app", "orders:app", text=line)
            assert "1 confirmed, 0 not" in done.stdout, done.stderr
            wait_until(lambda: sorted(payments(tmp_path)) == [("published", 1), ("relayed", 1)])
        assert "could-not-be-seen" not in log_of(tmp_path)


WORKER = (sys.executable, "-m", "reliamq.cli.worker_process", "orders:app")
"""What ``reliamq run`` starts, and ends with for this exit code."""


@pytest.mark.parametrize(
    ("words", "right"),
    [(WORKER, "+xack"), pytest.param((*RELIAMQ, "relay", "orders:app"), "+xadd", marks=pytest.mark.soak)],
    ids=["run", "relay"],
)
async def test_a_command_whose_user_lacks_a_right_ends_with_an_error_that_names_it(
    servers: RedisServers, settings: RedisSettings, tmp_path: Path, words: Sequence[str], right: str
) -> None:
    topic = await declare(settings, "accounting")
    with user(servers, [one for task in APPLICATION for one in RIGHTS[task] if one != right]) as theirs:
        configure(tmp_path, theirs, topic)
        done = command(tmp_path, *words)
    assert done.returncode == 2
    assert f"ACL SETUSER {theirs.username} {right}" in done.stderr
