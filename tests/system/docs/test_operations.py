"""The commands, programs and manifests of the operations guides work as written."""

from __future__ import annotations

import ast
import json
import re
from pathlib import Path

import httpx
import pytest
import typer
import yaml
from sqlalchemy import text

from reliamq import idempotency, outbox
from reliamq.cli.commands import command
from reliamq.database import open_sync_engine
from reliamq.settings import Settings
from reliamq.telemetry import Health
from reliamq.telemetry.pages import health_pages
from tests import ROOT
from tests.support.docs import DOCS, commands, python, reliamq, running, titled, untitled
from tests.support.servers.cluster import free_ports
from tests.support.waiting import wait_until

SETTINGS = """
broker = "embedded:///broker.db"
database = "sqlite:///shop.db"
"""

SHOP = """
from pydantic import BaseModel
from reliamq import DeadLetter, Reliamq

class OrderPlaced(BaseModel):
    account: str
    failure: str = ""

app = Reliamq()
orders = app.topic("orders", OrderPlaced, key=lambda order: order.account)

@app.handler(orders, group="billing", effects="repeatable")
async def bill(order: OrderPlaced) -> None:
    if order.failure:
        raise DeadLetter(order.failure)
"""

# Sends five orders through the outbox, of which four become dead letters, and then parks two more.
CREATE_FAILURES = """
import anyio
from sqlalchemy import update
from reliamq import outbox
from reliamq.database import now_seconds
from reliamq.outbox import OutboxMessage
from shop import OrderPlaced, app, orders

ORDERS = {
    "order-0": OrderPlaced(account="ada"),
    "order-1": OrderPlaced(account="ada", failure="TimeoutError"),
    "order-2": OrderPlaced(account="ada", failure="declined"),
    "order-3": OrderPlaced(account="eve", failure="declined"),
    "order-4": OrderPlaced(account="eve", failure="declined"),
}

async def main():
    stop = anyio.Event()
    async with app:
        async with app.transaction() as session:
            for message_id, order in ORDERS.items():
                outbox.add(session, orders, order, id=message_id)

        async with anyio.create_task_group() as tasks, app.dead_letters() as dlq:
            tasks.start_soon(app.run_worker, stop)
            tasks.start_soon(app.run_relay, stop)
            while len(await dlq.list()) < 4:
                await anyio.sleep(0.05)
            stop.set()

        async with app.transaction() as session:
            for message_id in ("order-5", "order-6"):
                outbox.add(session, orders, OrderPlaced(account="eve"), id=message_id)
            await session.flush()
            await session.execute(update(OutboxMessage).values(parked_at=now_seconds(), attempts=10, error="refused"))

anyio.run(main)
"""

PUBLISH_WITH_TRACING = """
import anyio
import tracing
from shop import OrderPlaced, app, orders

async def main():
    async with app:
        await orders.publish(OrderPlaced(account="ada"))

anyio.run(main)
"""


@pytest.fixture
def shop(tmp_path: Path) -> Path:
    """A folder with the application `shop:app`, which keeps sent rows with the production profile."""
    (tmp_path / "shop.py").write_text(SHOP)
    (tmp_path / "reliamq.toml").write_text(SETTINGS + untitled("operations/production-profile.md", "toml", "profile"))
    return tmp_path


def output_of(folder: Path, *arguments: str) -> str:
    """Run `reliamq`, which must succeed, and return what it prints."""
    done = reliamq(folder, *arguments)
    assert done.returncode == 0, (arguments, done.stdout, done.stderr)
    return done.stdout


def run_page(folder: Path, page: str) -> list[str]:
    """Run every `reliamq` command of a page, and return their outputs."""
    return [output_of(folder, *arguments) for arguments in commands(page, "reliamq")]


def dead_letter_ids(folder: Path) -> set[str]:
    listed = json.loads(output_of(folder, "dead-letters", "list", "shop:app", "--json"))
    return {record["message"] for record in listed}


def outbox_counts(folder: Path) -> tuple[int, int]:
    """Return the numbers of pending and of parked rows."""
    status = json.loads(output_of(folder, "outbox", "status", "shop:app", "--json"))
    return status["waiting"], status["parked"]


@pytest.mark.full("tutorial")
def test_the_commands_for_dead_letters_and_recovery_send_messages_again(shop: Path) -> None:
    python(shop, "-c", CREATE_FAILURES)

    run_page(shop, "operations/dead-letters.md")
    assert dead_letter_ids(shop) == set()
    assert outbox_counts(shop) == (1, 0)

    assert run_page(shop, "operations/recovery.md")[-1].endswith(" replayed\n")
    assert outbox_counts(shop) == (1, 0)


@pytest.mark.full("tutorial")
def test_the_programs_replay_and_erase_only_the_selected_dead_letters(shop: Path) -> None:
    (shop / "orders.py").write_text("from shop import app")
    python(shop, "-c", CREATE_FAILURES)

    assert python(shop, "-c", titled("operations/dead-letters.md", "replay_timeouts.py")) == "1 replayed\n"
    assert python(shop, "-c", titled("operations/personal-data.md", "erase_dead_letters.py"), "eve") == "2 dropped\n"
    assert dead_letter_ids(shop) == {"order-2"}


@pytest.mark.full("tutorial")
def test_workers_and_relays_serve_metrics_and_the_status_has_the_documented_columns(shop: Path) -> None:
    ports = dict(zip(("9100", "9101"), map(str, free_ports(2, range(11_000, 12_000))), strict=True))
    status, status_as_json, *processes = commands("operations/monitoring.md", "reliamq")
    run, relay = ([ports.get(word, word) for word in words] for words in processes)
    run[run.index("--workers") + 1] = "1"

    def metrics(port: str) -> str:
        return httpx.get(f"http://127.0.0.1:{port}/metrics", trust_env=False).text

    with running(shop, *run) as worker_log, running(shop, *relay) as relay_log:
        wait_until(lambda: "consuming" in worker_log.read_text() and "relaying" in relay_log.read_text())
        wait_until(lambda: all("reliamq_broker_up 1" in metrics(port) for port in ports.values()))
        table = output_of(shop, *status)
        as_json = output_of(shop, *status_as_json)

    assert table.split()[:9] == untitled("operations/monitoring.md", "text", "topic").split()[:9]
    assert json.loads(as_json)["groups"][0]["unfinished"] == 0


@pytest.mark.full("tutorial")
def test_the_health_file_answers_both_probes(shop: Path) -> None:
    run, *probes = (words for words in commands("operations/deployment.md", "reliamq") if "health.json" in words)
    assert len(probes) == 2

    with running(shop, *run):
        wait_until(lambda: all(reliamq(shop, *probe).returncode == 0 for probe in probes))


@pytest.mark.full("tutorial")
def test_a_group_is_paused_and_resumed(shop: Path) -> None:
    python(shop, "-c", "import anyio, shop; anyio.run(shop.app.create_tables); anyio.run(shop.app.declare)")

    pause, status, resume, *_ = commands("operations/consumer-groups.md", "reliamq")

    output_of(shop, *pause)
    assert "group billing: paused by" in output_of(shop, *status)

    output_of(shop, *resume)
    assert "paused" not in output_of(shop, *status)


@pytest.mark.full("tutorial")
def test_the_tracing_setup_exports_spans(shop: Path) -> None:
    (shop / "tracing.py").write_text(titled("operations/monitoring.md", "tracing.py"))

    assert '"name": "send orders"' in python(shop, "-c", PUBLISH_WITH_TRACING)


def test_the_kubernetes_container_has_valid_arguments_and_probes() -> None:
    """The arguments are only parsed, because the command would listen on every address."""
    pod = yaml.safe_load(titled("operations/deployment.md", "worker.yaml"))["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    _, name, *arguments = container["command"] + container["args"]

    given = typer.main.get_command(command(name)).make_context(name, arguments).params

    assert given["health"] == given["metrics"] == f"0.0.0.0:{container['ports'][0]['containerPort']}"
    paths = {probe["httpGet"]["path"] for kind, probe in container.items() if kind.endswith("Probe")}
    assert paths == set(health_pages(Health))
    assert pod["terminationGracePeriodSeconds"] == 2 * Settings().worker.stop_deadline.total_seconds() + 15


def test_the_monitoring_page_lists_every_alert() -> None:
    (group,) = yaml.safe_load((ROOT / "monitoring" / "alerts.yml").read_text("utf-8"))["groups"]
    page = (DOCS / "operations" / "monitoring.md").read_text("utf-8")

    assert re.findall(r"^\| `(Reliamq\w+)`", page, re.M) == [rule["alert"] for rule in group["rules"]]


def strings_in_source() -> str:
    """Return the string literals of the core package, one per line and without docstrings."""
    strings = []
    for path in (ROOT / "src" / "reliamq").rglob("*.py"):
        nodes = list(ast.walk(ast.parse(path.read_text("utf-8"))))
        docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
        literals = [node for node in nodes if isinstance(node, ast.Constant) and node not in docstrings]
        strings += [literal.value for literal in literals if isinstance(literal.value, str)]

    return "\n".join(strings)


@pytest.mark.full("tutorial")
def test_every_message_on_the_troubleshooting_page_is_in_the_source() -> None:
    page = (DOCS / "operations" / "troubleshooting.md").read_text("utf-8")
    _, _, section = page.partition("\n## Error messages\n")
    messages = re.findall(r"^\| `(.+?)` \|", section, re.M)
    fragments = [fragment.strip() for message in messages for fragment in message.split("…")]
    source = strings_in_source()

    assert len(messages) >= 15
    assert [fragment for fragment in fragments if fragment not in source] == []


def test_postgresql_accepts_the_autovacuum_settings(postgresql_url: str) -> None:
    statement = untitled("operations/databases.md", "sql", "ALTER")

    with open_sync_engine(postgresql_url) as engine:
        outbox.create_tables(engine)
        idempotency.create_tables(engine)
        for table in ("reliamq_outbox", "reliamq_processed"):
            with engine.begin() as connection:
                connection.execute(text(statement.replace("reliamq_outbox", table)))


@pytest.mark.soak
@pytest.mark.parametrize(("number", "code"), [(0, 0), (1, 1)])
def test_prove_exits_with_the_documented_code(number: int, code: int, tmp_path: Path) -> None:
    done = reliamq(tmp_path, *commands("about/prove.md", "reliamq")[number])

    assert done.returncode == code, done.stdout
