"""The Node programs in `examples/node` share a topic with a reliamq application."""

import json
import os
import re
import shutil
import sqlite3
import subprocess
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from tests import ROOT
from tests.support.brokers import ON
from tests.support.docs import COMMAND, python, reliamq, running
from tests.support.installing import node_modules, program
from tests.support.timeouts import PROGRAM_TIMEOUT_SECONDS
from tests.support.waiting import wait_until

pytestmark = pytest.mark.full("tutorial")

EXAMPLE = ROOT / "examples" / "node"
BROKERS = {name: pytest.param(name, marks=pytest.mark.xdist_group(name)) for name in ("kafka", "rabbitmq", "redis")}
ACCOUNTS = ["ada", "zoë", "口座", *("a" * length for length in range(1, 18))]
ADD_TO_OUTBOX = """
import asyncio
from reliamq import outbox
from shop import OrderPlaced, app, orders

async def main():
    async with app, app.transaction() as session:
        outbox.add(session, orders, OrderPlaced(order=1, account="ada"))

asyncio.run(main())
"""


@pytest.fixture(params=BROKERS.values())
def folder(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A copy of the example with its packages. The environment names an empty broker."""
    servers = request.getfixturevalue(request.param)
    broker = ON[request.param](servers).with_long_timeouts()
    node_url = servers.amqp_url() if broker.name == "rabbitmq" else servers.url
    for name, value in {**broker.environment, "RELIAMQ_BROKER": broker.url_with(), "BROKER_URL": node_url}.items():
        monkeypatch.setenv(name, value)

    copy = shutil.copytree(EXAMPLE, tmp_path / "node", ignore=shutil.ignore_patterns("*.db*", "node_modules"))
    for package, version in json.loads((EXAMPLE / "package.json").read_text())["dependencies"].items():
        link = copy / "node_modules" / package
        link.parent.mkdir(parents=True, exist_ok=True)
        link.symlink_to(node_modules(package, version) / package)
    return copy


def node(folder: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    command = [program("node", "node"), *arguments]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=PROGRAM_TIMEOUT_SECONDS)


def run(folder: Path, command: str) -> str:
    """Run a `node` or `reliamq` command, require success, and return its output."""
    name, *arguments = command.split()
    result = {"node": node, "reliamq": reliamq}[name](folder, *arguments)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


@contextmanager
def node_consumer(folder: Path) -> Iterator[Path]:
    """Run `consume.js` until the block ends, and yield its log file."""
    log = folder / "consume.log"
    command = [program("node", "node"), "consume.js"]
    with log.open("w") as output, subprocess.Popen(command, cwd=folder, stdout=output, stderr=output) as process:
        try:
            yield log
        finally:
            process.kill()


def write_orders(folder: Path, numbers: Iterable[int]) -> None:
    orders = [{"order": number, "account": ACCOUNTS[number % len(ACCOUNTS)]} for number in numbers]
    (folder / "orders.ndjson").write_text("\n".join(map(json.dumps, orders)))


def query(database: Path, statement: str) -> list[int]:
    with closing(sqlite3.connect(database, timeout=60)) as connection:
        return [number for (number,) in connection.execute(statement)]


def invoices(folder: Path) -> list[int]:
    return query(folder / "shop.db", "SELECT number FROM invoices ORDER BY rowid")


def shipments(folder: Path) -> list[int]:
    return query(folder / "shipping.db", "SELECT number FROM shipments ORDER BY rowid")


def lags(folder: Path) -> dict[str, int | None]:
    """Return the lag of each group, or None if it is unknown."""
    rows = re.findall(r"^orders +(\w+) +~?(\d+|\?)", reliamq(folder, "status", "shop:app").stdout, re.M)
    return {group: None if lag == "?" else int(lag) for group, lag in rows}


def has_caught_up(folder: Path) -> bool:
    """On RabbitMQ, empty queues give an unknown lag, because Node does not report its unacknowledged messages."""
    is_rabbitmq = os.environ["RELIAMQ_BROKER"].startswith("rabbitmq")
    return lags(folder) == {"billing": 0, "shipping": None if is_rabbitmq else 0}


def consume_all(folder: Path, deliveries: int) -> str:
    """Run both consumers until Node has logged this many orders and neither has a lag. Return Node's log."""
    with running(folder, "run", "shop:app") as worker_log, node_consumer(folder) as log:
        wait_until(lambda: log.read_text().count("from partition") >= deliveries, describe=log.read_text)
        wait_until(lambda: has_caught_up(folder), describe=worker_log.read_text)
    return log.read_text()


def test_the_readme_applies_each_order_once_in_both_languages(folder: Path) -> None:
    install, *publishing, worker, consumer = COMMAND.findall((EXAMPLE / "README.md").read_text())
    assert (install, worker, consumer) == ("npm install", "reliamq run shop:app", "node consume.js")

    for command in publishing:
        run(folder, command)
    wait_until(lambda: lags(folder) == {"billing": 5, "shipping": 5})
    log = consume_all(folder, 5)

    assert sorted(invoices(folder)) == sorted(shipments(folder)) == [1, 2, 3]
    assert set(re.findall(r"duplicate order (\d)", log)) == {"1", "2"}


def test_both_languages_put_a_key_into_the_same_partition(folder: Path) -> None:
    keys = len(ACCOUNTS)
    run(folder, "reliamq declare shop:app")
    write_orders(folder, range(keys))
    run(folder, "node produce.js orders.ndjson")
    write_orders(folder, range(keys, 2 * keys))
    run(folder, "reliamq publish shop:app orders --file orders.ndjson")

    log = consume_all(folder, 2 * keys)

    partition_of = dict(re.findall(r"shipped order (\d+) from partition (\d+)", log))
    partitions = [partition_of[str(number)] for number in range(2 * keys)]
    assert partitions[:keys] == partitions[keys:]
    assert len(set(partitions)) >= 4
    for handled in (invoices(folder), shipments(folder)):
        assert all(handled.index(number) < handled.index(number + keys) for number in range(keys))


def test_node_skips_a_dead_letter_that_is_replayed_to_another_group(folder: Path) -> None:
    """The replay has the source in its id, so Node's inbox alone would not recognize it."""
    source = (folder / "shop.py").read_text()
    (folder / "failing.py").write_text(f"from reliamq import DeadLetter\n{source}    raise DeadLetter('refused')\n")
    run(folder, "reliamq declare shop:app")
    write_orders(folder, [1])
    run(folder, "node produce.js orders.ndjson")

    with running(folder, "run", "failing:app"):
        wait_until(lambda: "/storefront storefront-order-1" in run(folder, "reliamq dead-letters list shop:app --json"))
    run(folder, "reliamq dead-letters replay shop:app --all --yes")
    log = consume_all(folder, 1)

    assert invoices(folder) == shipments(folder) == [1]
    assert ("skipped a message for group billing" in log) != os.environ["BROKER_URL"].startswith("amqp")


def test_a_message_that_fails_in_node_is_applied_after_a_restart(folder: Path) -> None:
    run(folder, "reliamq declare shop:app")
    run(folder, "reliamq publish shop:app orders --file more-orders.ndjson")
    query(folder / "shipping.db", "CREATE TABLE shipments (number INT CHECK (number < 0), account TEXT)")

    failed = node(folder, "consume.js")
    assert failed.returncode == 1
    assert "CHECK constraint failed" in failed.stdout + failed.stderr

    query(folder / "shipping.db", "DROP TABLE shipments")
    consume_all(folder, 1)
    assert shipments(folder) == [3]


def test_node_confirms_nothing_before_the_topic_is_declared(folder: Path) -> None:
    result = node(folder, "produce.js", "orders.ndjson")

    assert result.returncode == 1
    assert "confirmed order" not in result.stdout
    assert re.search("does not exist|no exchange|does not host this topic", result.stderr)


@pytest.mark.parametrize("folder", [BROKERS["redis"]], indirect=True)
def test_node_confirms_nothing_without_enough_replicas(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("REDIS_REPLICAS", "2")
    run(folder, "reliamq declare shop:app")

    result = node(folder, "produce.js", "orders.ndjson")

    assert (result.returncode, result.stdout) == (1, "")
    assert "storefront-order-1 is not on disk" in result.stderr


def test_reconciliation_cannot_check_the_node_group_but_a_replay_reaches_it(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RELIAMQ_PROFILE", "production")
    python(folder, "-c", ADD_TO_OUTBOX)

    with running(folder, "run", "shop:app", "--relay"), node_consumer(folder) as log:
        wait_until(lambda: "shipped order 1" in log.read_text(), describe=log.read_text)
        wait_until(lambda: has_caught_up(folder))
        report = reliamq(folder, "reconcile", "shop:app", "--since", "all")

        run(folder, "reliamq outbox replay shop:app --since 1h --group shipping --allow-repeats --yes")
        wait_until(lambda: "duplicate order 1" in log.read_text(), describe=log.read_text)

    assert "group 'shipping': 1 sent = 1 unknown" in report.stdout
    assert shipments(folder) == [1]
