"""A bridge from one broker to another has exactly-once effects, and its example and guide work."""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import sqlite3
import subprocess
import sys
import tomllib
import uuid
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager
from fnmatch import fnmatch
from functools import partial
from pathlib import Path

import anyio
import pytest
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq.backends import open_backend
from reliamq.settings import Settings
from tests import ROOT
from tests.core.brokers.bridge import with_topics
from tests.core.dead_letters.conftest import own_cluster
from tests.support.broker_app import Order, publish, running_worker
from tests.support.brokers import on_rabbitmq, on_redis
from tests.support.docs import reliamq, running, titled
from tests.support.servers.kafka import KafkaCluster
from tests.support.servers.rabbitmq import RabbitmqCluster
from tests.support.servers.redis import RedisServers
from tests.support.waiting import eventually, wait_until, wait_while_progressing

ACCOUNTS = 7
STEP = re.compile(r"^\$ reliamq (.*)\n((?:[^$`].*\n)*)", re.M)


@contextmanager
def until_killed(folder: Path, name: str, brokers: Mapping[str, str]) -> Iterator[None]:
    """Run the bridge's worker and its relay during the block, and end them with SIGKILL."""
    environment = {**os.environ, "PYTHONPATH": str(ROOT), "BRIDGE_TOPIC": name, "RELIAMQ_BROKERS": json.dumps(brokers)}
    environment |= {"RELIAMQ_DATABASE": "sqlite:///bridge.db", "RELIAMQ_RELAY__BATCH": "10"}
    environment |= {"RELIAMQ_WORKER__LEASE": "2s", "RELIAMQ_RELAY__LEASE": "2s"}
    commands = (
        [sys.executable, "-m", "reliamq.cli.worker_process"],
        [str(Path(sys.executable).with_name("reliamq")), "relay"],
    )
    with ExitStack() as stack:
        for command in commands:
            process = subprocess.Popen([*command, "tests.core.brokers.bridge:app"], cwd=folder, env=environment)
            stack.enter_context(process)
            stack.callback(process.kill)
        yield


async def check_bridge(folder: Path, brokers: dict[str, str], *, messages: int, kills: int) -> None:
    name = f"test-{uuid.uuid4()}"
    file = folder / "shipping.db"
    app, old, new = with_topics(name, Settings(brokers=brokers, database=f"sqlite:///{file}"))

    @app.handler(new, group="shipping", effects="transaction")
    async def ship(order: Order, session: AsyncSession) -> None:
        await session.execute(text("INSERT INTO shipped VALUES (:number)"), {"number": order.number})

    def shipped() -> list[int]:
        with closing(sqlite3.connect(file, timeout=30)) as database:
            return [number for (number,) in database.execute("SELECT number FROM shipped ORDER BY rowid")]

    async def wait_until_shipped(total: int) -> None:
        await wait_while_progressing(lambda: len(shipped()) >= total, lambda: len(shipped()), 120)

    async def is_drained() -> bool:
        return not any(group.unfinished for group in (await app.status()).groups or ()) and not has_outbox_rows(folder)

    async with app:
        async with app.transaction() as session:
            await session.execute(text("CREATE TABLE shipped (number INTEGER)"))
        async with running_worker(app):
            for kill in range(kills):
                await publish(app, old.name, range(kill * messages, (kill + 1) * messages), ACCOUNTS)
                with until_killed(folder, name, brokers):  # they die as soon as new messages get through
                    await wait_until_shipped(max(len(shipped()), kill * messages) + 1)
            with until_killed(folder, name, brokers):
                await wait_until_shipped(kills * messages)
                await eventually(is_drained, 120)

    for account in range(ACCOUNTS):
        assert [number for number in shipped() if number % ACCOUNTS == account] == list(
            range(account, kills * messages, ACCOUNTS)
        )


def has_outbox_rows(folder: Path) -> bool:
    with closing(sqlite3.connect(folder / "bridge.db", timeout=30)) as database:
        return database.execute("SELECT 1 FROM reliamq_outbox").fetchone() is not None


@pytest.mark.anyio
@pytest.mark.xdist_group("redis")
@pytest.mark.full("core")
async def test_a_killed_bridge_applies_each_message_once_and_in_order(tmp_path: Path, redis: RedisServers) -> None:
    events = on_redis(redis).url_with(partitions=2)
    await check_bridge(tmp_path, {"legacy": f"embedded:///{tmp_path}/old.db", "events": events}, messages=100, kills=1)


@pytest.mark.anyio
@pytest.mark.soak
@pytest.mark.xdist_group("rabbitmq")
async def test_a_killed_bridge_from_rabbitmq_to_kafka_applies_each_message_once_and_in_order(
    tmp_path: Path, rabbitmq: RabbitmqCluster
) -> None:
    legacy = on_rabbitmq(rabbitmq).url_with(partitions=2)
    with ExitStack() as stack:
        # A test can reserve only one shared cluster. On the other, concurrent tests would delete its topics.
        kafka_url = await anyio.to_thread.run_sync(own_cluster, KafkaCluster, tmp_path / "kafka", stack)
        events = f"{kafka_url}?partitions=2"
        await check_bridge(tmp_path, {"legacy": legacy, "events": events}, messages=400, kills=5)


@pytest.mark.full
def test_the_readme_of_the_example_runs_as_it_is_written(tmp_path: Path) -> None:
    folder = shutil.copytree(ROOT / "examples" / "bridge", tmp_path / "bridge", ignore=shutil.ignore_patterns("*.db*"))
    readme = (folder / "README.md").read_text()

    def prints(arguments: list[str], expected: str) -> bool:
        return fnmatch(
            " ".join(reliamq(folder, *arguments).stdout.split()), " ".join(expected.split()).replace(" … ", " *")
        )

    with ExitStack() as processes:
        for line, expected in STEP.findall(readme):
            if not expected:
                processes.enter_context(running(folder, *shlex.split(line)))
            elif line.startswith("publish"):
                assert prints(shlex.split(line), expected)
            else:
                wait_until(partial(prints, shlex.split(line), expected))

    urls = tomllib.loads(readme.partition("```toml")[2].partition("```")[0])["brokers"]
    assert [open_backend(url).name for url in urls.values()] == ["rabbitmq", "kafka"]  # nothing is connected


@pytest.mark.full
def test_the_bridge_of_the_manual_forwards_an_order(tmp_path: Path) -> None:
    for title in ("reliamq.toml", "bridge.py"):
        (tmp_path / title).write_text(titled("guides/multiple-brokers.md", title))
    (tmp_path / "order").write_text('{"customer": "ada"}')

    def unfinished() -> dict[str, int]:
        groups = json.loads(reliamq(tmp_path, "status", "bridge:app", "--json").stdout)["groups"]
        return {group["topic"]: group["unfinished"] for group in groups}

    reliamq(tmp_path, "publish", "old-orders", "--file", "order", "--app", "bridge:app").check_returncode()
    with running(tmp_path, "run", "bridge:app"), running(tmp_path, "relay", "bridge:app"):
        wait_until(lambda: unfinished() == {"old-orders": 0, "orders": 1})
