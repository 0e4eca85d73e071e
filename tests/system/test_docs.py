"""The manual is true: its programs, commands and settings run here."""

from __future__ import annotations

import json
import re
import shlex
import subprocess
import sys
import textwrap
import tomllib
from datetime import timedelta
from pathlib import Path
from unittest.mock import AsyncMock, Mock, call

import httpx
import pytest
import typer
import yaml
from pydantic import BaseModel, SecretStr, TypeAdapter
from sqlalchemy import text

from reliamq import idempotency, outbox
from reliamq.backends import open_backend
from reliamq.cli.commands import command
from reliamq.database import open_sync_engine
from reliamq.settings import Settings, load_settings
from reliamq.spi import Ack, Release, Retry
from reliamq.telemetry import Health
from reliamq.telemetry.pages import health_pages
from reliamq.testing import conformance
from reliamq.testing.staging import opening
from reliamq_kafka.settings import KafkaSettings
from reliamq_nats.settings import NatsSettings
from reliamq_postgresql.settings import PostgresqlSettings
from reliamq_rabbitmq.settings import RabbitmqSettings
from reliamq_redis.settings import RedisSettings
from tests import ROOT
from tests.support.broker_app import wait_until
from tests.support.docs import (
    BLOCK,
    BLOCKS,
    COMMAND,
    DOCS,
    commands,
    folder as folder,
    python,
    quickstart,
    reliamq,
    running,
    titled,
    untitled,
)
from tests.support.servers.cluster import free_ports
from tests.support.servers.installing import kafka_jars, program
from tests.support.servers.kafka import KafkaCluster
from tests.support.servers.rabbitmq import RabbitmqCluster
from tests.support.servers.redis import RedisServers

LONGEST_PROSE = 100
UNTYPED_PAGES = ("backend-author.md", "django.md")


def test_the_quickstart_sends_its_first_message(folder: Path) -> None:
    run, relay = commands("quickstart.md", "reliamq")
    with running(folder, *run) as printed, running(folder, *relay):
        python(folder, *commands("quickstart.md", "python")[0])
        wait_until(lambda: "ada pays 5" in printed.read_text())

    assert printed.read_text().count("ada pays 5") == 1


def test_the_status_and_the_metrics_of_the_quickstart_are_had_as_their_page_says(folder: Path) -> None:
    *statuses, run, relay = commands("watching.md", "reliamq")
    ports = dict(zip(("9100", "9101"), map(str, free_ports(2, range(11_000, 12_000))), strict=True))

    def page(port: str) -> str:
        return httpx.get(f"http://127.0.0.1:{port}/metrics", trust_env=False).text

    run, relay = ([ports.get(word, word) for word in words] for words in (run, relay))
    run[run.index("--workers") + 1] = "1"
    with running(folder, *run) as printed, running(folder, *relay) as relayed:
        wait_until(lambda: "consuming" in printed.read_text() and "relaying" in relayed.read_text())
        wait_until(lambda: all("reliamq_broker_up 1" in page(port) for port in ports.values()))
        table, as_json = (reliamq(folder, *arguments) for arguments in statuses)

    assert table.stdout.split()[:9] == untitled("watching.md", "text", "topic").split()[:9]
    assert (as_json.returncode, json.loads(as_json.stdout)["groups"][0]["unfinished"]) == (0, 0)


def test_the_container_for_kubernetes_runs_a_command_whose_probes_are_pages() -> None:
    """Its arguments are read, and nothing is run: it would listen on every address."""
    pod = yaml.safe_load(titled("kubernetes.md", "worker.yaml"))["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    _, name, *arguments = container["command"] + container["args"]

    given = typer.main.get_command(command(name)).make_context(name, arguments).params

    assert given["health"] == given["metrics"] == f"0.0.0.0:{container['ports'][0]['containerPort']}"
    paths = {probe["httpGet"]["path"] for kind, probe in container.items() if kind.endswith("Probe")}
    assert paths == set(health_pages(Health))
    assert pod["terminationGracePeriodSeconds"] == 2 * Settings().worker.stop_deadline.total_seconds() + 15


def test_the_readme_and_the_quickstart_have_one_program() -> None:
    assert quickstart() == titled("quickstart.md", "orders.py")


def test_the_readme_has_the_lines_that_install() -> None:
    """Whether they do is another test's."""
    consoles = [found["text"] for found in BLOCK.finditer((ROOT / "README.md").read_text("utf-8"))]

    assert consoles[0] == untitled("index.md", "console", "$ git clone")


def test_a_message_and_a_file_are_published_as_the_pages_say(folder: Path) -> None:
    assert python(folder, "announce.py") == "stored\n"

    (console,) = (block.text for block in BLOCKS if block.page == "commands.md")
    write, publish = COMMAND.findall(console)
    subprocess.run(["/bin/bash", "-c", write], cwd=folder, check=True)
    done = reliamq(folder, *shlex.split(publish)[1:])
    assert (done.returncode, "1" in done.stdout + done.stderr) == (0, True), done


def test_the_test_of_an_application_passes_and_its_variables_are_those_that_the_stage_reads(folder: Path) -> None:
    (exported, run) = commands("testing.md")

    assert "1 passed" in python(folder, "-m", *run, "-p", "no:cacheprovider")
    assert [one.partition("=")[0] for one in exported[1:]] == [opening.BROKER, opening.DATABASE]


# --- the shop of the page about handlers -----------------------------------------------------------------------------

DRIVER = """
    from datetime import timedelta
    import anyio
    import shop
    from shop import OrderCancelled, OrderPlaced, app, orders

    said = []
    shop.print = lambda line: (print(line), said.append(line))

    async def main():
        stop = anyio.Event()
        async with app:
            LOCK
            await orders.publish(OrderPlaced(order=1, account="ada", amount=5))
            await orders.publish(OrderCancelled(order=2, account="ada"))
            for number in (3, 4):
                await orders.publish(OrderPlaced(order=number, account="eve", amount=-1), id=f"order-{number}")
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(app.run_worker, stop)
                tasks.start_soon(app.run_relay, stop)
                async with app.dead_letters() as desk:
                    while len(said) < 6 or len(await desk.list()) < 2:
                        await anyio.sleep(0.05)
                stop.set()

    anyio.run(main)
"""
PARK = """
    import anyio
    from pydantic import BaseModel
    from sqlalchemy import update
    from sqlalchemy.ext.asyncio import AsyncSession
    from reliamq import outbox
    from reliamq.outbox import OutboxMessage
    from reliamq.database import now_seconds, open_engine
    from shop import OrderPlaced, app, orders

    async def main():
        async with open_engine(app.settings.database) as engine, AsyncSession(engine) as session, session.begin():
            for number in (5, 6):
                outbox.add(session, orders, OrderPlaced(order=number, account="eve", amount=1), id=f"order-{number}")
            await session.flush()
            await session.execute(update(OutboxMessage).values(parked_at=now_seconds(), attempts=10, error="refused"))

    anyio.run(main)
"""


def test_the_shop_does_its_work_and_what_failed_there_is_found_and_sent_again(folder: Path) -> None:
    """With the settings of their page."""
    keep = untitled("failures.md", "toml", "[outbox]").splitlines()[1]
    settings = re.sub(r'^keep = "0s"', keep, titled("settings.md", "reliamq.toml"), flags=re.M)
    (folder / "reliamq.toml").write_text(settings)
    lock = textwrap.indent(untitled("handlers.md", "python", "async with app.lock"), " " * 12).strip()
    (folder / "driver.py").write_text(textwrap.dedent(DRIVER.replace("LOCK", lock)))
    (folder / "park.py").write_text(textwrap.dedent(PARK))

    said = re.sub(r"mail \d+", "mail TOKEN", python(folder, "driver.py"))
    assert sorted(said.splitlines()) == sorted(
        [
            *("opening", "nobody else writes it now", "OrderPlaced done, attempt 1", "order 2 is cancelled"),
            *("OrderCancelled done, attempt 1", "mail TOKEN: ada: -5", "BalanceChanged done, attempt 1", "closing"),
        ]
    )
    python(folder, "park.py")
    for arguments in commands("failures.md", "reliamq"):
        done = reliamq(folder, *arguments)
        assert done.returncode == 0, (arguments, done.stderr)
    left = reliamq(folder, "dead-letters", "list", "--app", "shop:app", "--json")
    assert json.loads(left.stdout) == []
    status = reliamq(folder, "outbox", "status", "--app", "shop:app", "--json")
    assert [json.loads(status.stdout)[name] for name in ("parked", "waiting")] == [0, 2]  # requeued, and replayed


# --- parts of programs, settings, SQL --------------------------------------------------------------------------------


def test_parts_of_programs_run(tmp_path: Path) -> None:
    parts = [
        "from reliamq import Backoff\n",
        untitled("arrival.md", "python", "patient"),
        titled("versions.md", "before.py"),
        "print(patient.attempts, orders.message(OrderPlaced(order=1)).type)\n",
    ]

    assert python(tmp_path, "-c", "".join(parts)) == "20 order-placed\n"


def test_a_message_is_added_beside_rows_of_the_caller(folder: Path) -> None:
    part = textwrap.indent(untitled("departure.md", "python", "async with session.begin()"), " " * 8)
    program = f"""
import anyio
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column
from orders import OrderPlaced, app, orders
from reliamq import outbox
from reliamq.database import open_engine

class Base(DeclarativeBase): ...

class Order(Base):
    __tablename__ = "orders"
    number: Mapped[int] = mapped_column(primary_key=True)

async def main():
    order, placed = Order(number=1), OrderPlaced(order=1, account="ada", amount=5)
    await app.create_tables()
    async with open_engine(app.settings.database) as engine, AsyncSession(engine) as session:
        async with engine.begin() as connection:
            await connection.run_sync(Base.metadata.create_all)
{part}
        async with app.outbox_store() as store:
            print((await store.status()).waiting)

anyio.run(main)
"""
    (folder / "add.py").write_text(program)

    assert python(folder, "add.py") == "1\n"


def test_the_settings_page_has_every_setting_with_its_default() -> None:
    examples = {"broker", "database", "leases", "durability", "backends", "brokers"}
    shown = tomllib.loads(titled("settings.md", "reliamq.toml"))

    for name, field in Settings.model_fields.items():
        if isinstance(field.default, BaseModel):
            assert set(shown[name]) == set(type(field.default).model_fields)
            assert type(field.default)(**shown[name]) == field.default
        elif name not in examples:
            assert TypeAdapter(field.rebuild_annotation()).validate_python(shown[name]) == field.default, name


def documented_fields(kind: type[BaseModel]) -> dict:
    """The fields of a backend's settings, by the names that the manual uses."""
    return {"partitions" if name in ("lanes", "shares") else name: field for name, field in kind.model_fields.items()}


@pytest.mark.parametrize(("page", "kind"), [("nats.md", NatsSettings), ("postgresql.md", PostgresqlSettings)])
def test_the_pages_of_a_log_broker_name_its_settings_and_a_url_that_is_accepted(page: str, kind: type) -> None:
    pages = (DOCS / page).read_text("utf-8") + (DOCS / "brokers.md").read_text("utf-8")
    in_the_url = {"servers", "tls", "username", "password", "token"}

    assert {name for name in documented_fields(kind) if f"`{name}`" not in pages} <= in_the_url
    assert open_backend(tomllib.loads(titled(page, "reliamq.toml"))["broker"]).name == page.removesuffix(".md")


BROKERS = {"kafka.md": KafkaSettings, "rabbitmq.md": RabbitmqSettings, "redis.md": RedisSettings}
OF_THE_URL = {"servers", "tls", "virtual_host", "deployment", "primary"}


@pytest.mark.parametrize("page", BROKERS)
def test_a_brokers_page_has_its_settings_with_their_defaults_and_urls_that_are_accepted(page: str) -> None:
    """Nothing is connected."""
    table = (DOCS / page).read_text("utf-8").partition("## Settings")[2].partition("\n## ")[0]
    shown = {
        name: default.strip(" `")
        for names, default in re.findall(r"^\| (`.+?) \| (.*?) \|", table, re.M)
        for name in re.findall(r"`(\w+)`", names)
    }
    fields = documented_fields(BROKERS[page])

    assert set(shown) == set(fields) - OF_THE_URL
    for name, default in shown.items():
        if isinstance(fields[name].default, int | float | str) and not isinstance(fields[name].default, SecretStr):
            assert default == f"{fields[name].default:g}" if default[0].isdigit() else fields[name].default, name
    urls = [tomllib.loads(titled(page, "reliamq.toml"))["broker"]]
    urls += [words[1].partition("=")[2] for words in commands(page) if words[0] == "export"]
    for url in urls:
        assert open_backend(re.sub(r"ca_file=[^&]+", "", url).rstrip("?")).url.startswith(url.partition("://")[0])


def test_what_a_page_sets_is_a_setting() -> None:
    leases = tomllib.loads(untitled("arrival.md", "toml", "leases"))

    assert load_settings(**leases).leases == "redis://r1"


def test_postgresql_takes_what_the_outbox_page_says_of_autovacuum(postgresql_url: str) -> None:
    with open_sync_engine(postgresql_url) as engine:
        outbox.create_tables(engine)
        idempotency.create_tables(engine)
        for table in ("reliamq_outbox", "reliamq_processed"):
            with engine.begin() as connection:
                connection.execute(text(untitled("departure.md", "sql", "ALTER").replace("reliamq_outbox", table)))


def test_the_rights_that_the_pages_name_are_those_that_are_tried_on_the_brokers() -> None:
    from tests.backends.kafka.test_permissions import ROLES
    from tests.backends.rabbitmq.test_rights import DECLARES, PUBLISHES, WORKS

    rows = re.findall(r"^\|[^|]*\| (.+?) \| ((?:`[A-Z]\w+`(?:, )?)+) \|$", (DOCS / "kafka.md").read_text("utf-8"), re.M)
    named = {
        (right, f"{'group' if 'group' in kind else 'topic'} {name or 'TOPIC'}".replace("GROUP@", "mail@"))
        for places, rights in rows
        for kind, name in re.findall(r"(its topics|topics?|groups?|(?<=,)) ?(?:`([^`]+)`)?", places)
        for right in re.findall(r"\w+", rights)
    }
    assert {right for role in ROLES.values() for right in role} <= named

    patterns = re.findall(r"(configure|write|read) +(.+)", titled("rabbitmq.md", "rights"))
    shown = [dict(patterns[first : first + 3]) for first in (0, 3, 6)]
    shown[0] = dict.fromkeys(shown[0], shown[0]["configure"])  # where it says "the same"
    assert shown == [DECLARES, PUBLISHES, WORKS]


# --- commands --------------------------------------------------------------------------------------------------------


def test_every_reliamq_command_of_the_manual_is_one() -> None:
    """Also those that need a cluster: their arguments are read, and nothing is run."""
    found = [words for page in sorted({block.page for block in BLOCKS}) for words in commands(page, "reliamq")]

    assert len(found) > 20
    for name, *rest in found:
        command_line = typer.main.get_command(command(name))
        if subcommands := getattr(command_line, "commands", None):
            name, command_line, rest = rest[0], subcommands[rest[0]], rest[1:]
        command_line.make_context(name, rest[: rest.index(">")] if ">" in rest else rest)  # the shell takes the rest


@pytest.mark.xdist_group("redis")
def test_redis_takes_the_commands_of_its_page(redis: RedisServers) -> None:
    with redis.client(redis.primary) as client:
        client.xgroup_create("reliamq:{orders/0}", "accounting", mkstream=True)
        try:
            for arguments in commands("redis.md", "redis-cli"):
                client.execute_command(*arguments)
        finally:
            client.execute_command("ACL", "DELUSER", "orders")
            client.delete("reliamq:{orders/0}")


@pytest.mark.slow
@pytest.mark.xdist_group("rabbitmq")
def test_rabbitmq_takes_the_commands_of_its_page(rabbitmq: RabbitmqCluster) -> None:
    node = rabbitmq.nodes[0]
    for arguments in (["add_vhost", "shop"], ["add_user", "orders", "secret"]):
        rabbitmq.control(node, *arguments)
    try:
        for arguments in commands("rabbitmq.md", "rabbitmqctl"):
            rabbitmq.control(node, *arguments)
    finally:
        for arguments in (["delete_vhost", "shop"], ["delete_user", "orders"]):
            rabbitmq.control(node, *arguments)


@pytest.mark.slow
@pytest.mark.xdist_group("kafka")
def test_kafka_takes_the_command_of_its_page(kafka: KafkaCluster) -> None:
    (arguments,) = commands("kafka.md", "kafka-acls.sh")
    here = [kafka.addresses[0] if one == "b1:9092" else one for one in arguments]
    tool = [program("java", "default-jre-headless"), "-cp", f"{kafka_jars()}/*", "org.apache.kafka.tools.AclCommand"]
    undo = ["--remove" if one == "--add" else one for one in here]
    for command_line in ([*tool, *here], [*tool, *undo, "--force"]):
        done = subprocess.run(command_line, capture_output=True, text=True, timeout=60)
        assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.slow
@pytest.mark.parametrize("page", ["index.md", "quickstart.md"])
def test_the_lines_that_install_do(page: str, tmp_path: Path) -> None:
    """From this repository."""
    consoles = [block.text for block in BLOCKS if (block.page, block.language) == (page, "console")]
    lines = [line.replace("URL-OF-THIS-REPOSITORY", ROOT.as_uri()) for line in COMMAND.findall(consoles[0])]
    script = "\n".join(["set -e", "python3 -m venv .venv", ". .venv/bin/activate", *lines, "reliamq --version"])

    done = subprocess.run(["/bin/bash", "-c", script], cwd=tmp_path, capture_output=True, text=True, timeout=600)

    assert done.stdout.splitlines()[-1].startswith("reliamq "), done.stderr


@pytest.mark.slow
@pytest.mark.parametrize(("number", "code"), [(0, 0), (1, 1)])
def test_a_proof_ends_as_its_page_says(number: int, code: int, tmp_path: Path) -> None:
    done = reliamq(tmp_path, *commands("proving.md", "reliamq")[number])

    assert done.returncode == code, done.stdout


# --- backends --------------------------------------------------------------------------------------------------------


def test_the_log_on_the_authors_page_is_found_by_its_entry_point_and_passes_the_whole_kit(tmp_path: Path) -> None:
    (tmp_path / "my_package").mkdir()
    for title in ("my_package/log.py", "my_package/plugin.py", "test_conformance.py"):
        (tmp_path / title).write_text(titled("backend-author.md", title))
    entry_points = tomllib.loads(titled("backend-author.md", "pyproject.toml"))["project"]["entry-points"]
    (installed := tmp_path / "my_package-1.dist-info").mkdir()
    (installed / "METADATA").write_text("Name: my_package\nVersion: 1\n")
    module = entry_points["reliamq.backends"]["mybroker"]
    (installed / "entry_points.txt").write_text(f"[reliamq.backends]\nmybroker = {module}\n")

    said = python(tmp_path, "-m", "pytest", "test_conformance.py", "-rs", "-p", "no:cacheprovider", "--strict-markers")

    assert int(re.search(r"(\d+) passed", said)[1]) > 50
    skipped = [line for line in said.splitlines() if line.startswith("SKIPPED")]
    assert all("has no capability" in line or "restorable_broker" in line for line in skipped)


@pytest.mark.anyio
async def test_the_subscription_on_the_authors_page_tells_its_client_each_settlement() -> None:
    names: dict = {}
    exec(titled("backend-author.md", "my_package/subscription.py"), names)  # noqa: S102  # the manual's own example
    client = AsyncMock(**{"release.return_value": False})
    client.lease.return_value = [Mock(receipt=number) for number in range(3)]
    subscription = names["MySubscription"](client, "g", timedelta(seconds=30))

    done, failed, lost = await subscription.receive(3, max_bytes=100, wait=timedelta(0))
    assert await subscription.extend([done]) == await subscription.begin([done]) == [done]
    assert await subscription.settle([Ack(done), Retry(failed, timedelta(0)), Release(lost)]) == [Release(lost)]
    assert (client.delete.call_args, client.retry.call_args) == (call(0), call(1, timedelta(0), True, True))
    assert not subscription.may_start(lost)


def test_the_authors_page_has_a_row_for_every_promise_that_the_kit_tests() -> None:
    tests = [one for name, one in vars(conformance).items() if name.startswith("test_")]
    tested = {number for one in tests for mark in one.pytestmark if mark.name == "promise" for number in mark.args}
    rows = re.findall(r"^\| ([PSC]\d.*?) \|", (DOCS / "backend-author.md").read_text("utf-8"), re.M)

    assert set(", ".join(rows).split(", ")) == tested


# --- the manual as a text --------------------------------------------------------------------------------------------


def test_every_program_of_the_manual_passes_mypy_strict(tmp_path: Path) -> None:
    # The author's page leaves out the broker's client, and Django has no types
    programs = [one for one in BLOCKS if one.title.endswith(".py") and one.page not in UNTYPED_PAGES]
    for block in programs:
        (tmp_path / block.title).write_text(block.text)
    assert len(list(tmp_path.iterdir())) == len(programs) > 15

    # With the settings and the cache of "make types", which has read all else
    arguments = ("-m", "mypy", "--config-file", str(ROOT / "pyproject.toml"), str(tmp_path))
    done = subprocess.run([sys.executable, *arguments], cwd=ROOT, capture_output=True, text=True, timeout=110)

    assert done.returncode == 0, done.stdout


def test_the_manual_can_be_read_in_a_terminal() -> None:
    pages = {page.name: page.read_text("utf-8") for page in DOCS.glob("*.md")}
    prose = [line for page in pages.values() for line in BLOCK.sub("", page).splitlines() if line[:1] != "|"]

    assert [line for line in prose if len(line) > LONGEST_PROSE] == []
