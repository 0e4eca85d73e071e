"""The page on environments: what separates them, what marks refuse, and how to copy a database."""

import os
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from unittest.mock import patch

import psycopg
import pytest
from sqlalchemy import make_url

from reliamq.operations.environments.activity import WRITE_TIMES
from reliamq.stores.lock_table.environment import address_of
from tests.support.brokers import on_rabbitmq, on_redis
from tests.support.docs import commands, python, reliamq, running, titled
from tests.support.environments import contents
from tests.support.forked_cli import run_forked
from tests.support.servers.nats import run_nats
from tests.support.servers.postgresql import postgresql_18
from tests.support.waiting import wait_until
from tests.system.upgrade import released

pytestmark = pytest.mark.full("tutorial")

PAGE = "operations/environments.md"
REFUSAL = "belongs to environment 'production'"
SHOP = """
import asyncio, sys
from pydantic import BaseModel
from reliamq import Backoff, Reliamq, outbox

class Order(BaseModel):
    name: str

app = Reliamq()
orders = app.topic("orders", Order, key=lambda order: "ada", partitions=1)

@app.handler(orders, group="billing", effects="lease", retry=Backoff(attempts=1))
async def bill(order: Order) -> None:
    assert order.name != "poison"
    with open("handled", "a") as file:
        print(order.name, file=file)

async def place(name):
    async with app:
        async with app.transaction() as session:
            outbox.add(session, orders, Order(name=name), id=name)

if __name__ == "__main__":
    asyncio.run(place(sys.argv[1]))
"""


class Environment:
    """A folder with the application and the page's settings, and the variables that override them."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.variables = {"RELIAMQ_PROFILE": "production"}
        folder.mkdir()
        (folder / "shop.py").write_text(SHOP)
        (folder / "reliamq.toml").write_text(titled(PAGE, "reliamq.toml"))
        (folder / "handled").touch()

    @property
    def broker_file(self) -> str:
        return f"embedded:///{self.folder}/broker.db"

    def configure(self, **settings: str) -> None:
        self.variables |= {f"RELIAMQ_{name.upper()}": value for name, value in settings.items()}

    def place(self, name: str) -> None:
        python(self.folder, "shop.py", name, **self.variables)

    def handled(self) -> list[str]:
        return (self.folder / "handled").read_text().split()

    def command(self, name: str, *options: str) -> str:
        with patch.dict(os.environ, self.variables):
            return reliamq(self.folder, name, "shop:app", *options).stdout

    def run(self, line: str) -> subprocess.CompletedProcess[str]:
        variables = {**os.environ, **self.variables, "RELIAMQ_APP": "shop:app"}
        return run_forked(line.split(), folder=self.folder, files=self.folder, environment=variables)

    @contextmanager
    def running(self, name: str, *options: str) -> Iterator[Path]:
        with patch.dict(os.environ, self.variables), running(self.folder, name, "shop:app", *options) as log:
            yield log

    def send(self, name: str) -> None:
        """Place an order, and relay it without handling it."""
        self.place(name)
        with self.running("relay") as log:
            wait_until(lambda: "outbox: 0 pending" in self.command("status"), describe=log.read_text)

    def work_until(self, name: str, logged: str = "") -> str:
        """Run a worker and a relay until an order is handled and a text is logged. Return the log."""
        with self.running("run", "--relay") as log:
            wait_until(lambda: name in self.handled() and logged in log.read_text(), describe=log.read_text)
        return log.read_text()

    def process(self, name: str) -> str:
        self.place(name)
        return self.work_until(name)


@pytest.fixture
def production(tmp_path: Path) -> Environment:
    environment = Environment(tmp_path / "production")
    environment.configure(broker=environment.broker_file)
    return environment


@pytest.fixture
def staging(tmp_path: Path) -> Environment:
    return Environment(tmp_path / "staging")


def assert_separate(production: Environment, staging: Environment) -> None:
    production.send("real")
    logs = staging.process("trial") + production.process("last")

    assert (production.handled(), staging.handled()) == (["real", "last"], ["trial"])
    assert "ERROR" not in logs


@pytest.mark.xdist_group("rabbitmq")
def test_virtual_hosts_are_separate(production, staging, rabbitmq, postgresql_url) -> None:
    _, broker_variable, database_variable = (words[0].partition("=")[0] for words in commands(PAGE, "export"))
    staging.variables[database_variable] = postgresql_url

    with rabbitmq.isolated() as other:
        for environment, broker in ((production, on_rabbitmq(rabbitmq)), (staging, on_rabbitmq(other))):
            environment.variables |= {broker_variable: broker.url_with(), **broker.environment}
        assert_separate(production, staging)


@pytest.mark.xdist_group("redis")
def test_redis_database_numbers_are_separate(production, staging, redis) -> None:
    for number, environment in enumerate((production, staging)):
        environment.variables |= on_redis(redis).environment
        environment.configure(broker=f"{redis.url}/{number}", leases=f"{redis.url}/{number}")

    assert_separate(production, staging)
    staging.process("real")  # production has handled this id


def test_nats_accounts_are_separate(production, staging, tmp_path) -> None:
    accounts = ", ".join(f"{name}: {{ jetstream: on, users: [{{ user: {name}, password: p }}] }}" for name in "ab")

    with run_nats(tmp_path, f"accounts {{ {accounts} }}") as server:
        production.configure(broker=server.url.replace("://", "://a:p@"))
        staging.configure(broker=server.url.replace("://", "://b:p@"))
        assert_separate(production, staging)


def test_postgresql_databases_are_separate(production, staging, postgresql_broker_server) -> None:
    with postgresql_broker_server.fresh_database() as first, postgresql_broker_server.fresh_database() as second:
        production.configure(broker=first, database=first)
        staging.configure(broker=second, database=second)
        assert_separate(production, staging)


def mark(production: Environment) -> None:
    production.configure(environment="production")
    assert "all servers are marked" in production.run("environment mark").stdout


CHANGES = (
    "run --relay",
    "relay",
    "declare",
    "publish orders --file orders.jsonl",
    "pause billing",
    "resume billing",
    "adopt orders",
    "repartition orders --partitions 2",
    "forget-broker --yes",
    "reconcile --repair --yes",
    "groups remove old --yes",
    "groups restore billing --yes",
    "groups rename old billing --yes",
    "groups backfill billing --since all --yes",
    "outbox replay --since all --yes",
    "outbox requeue --all",
    "outbox purge --all --yes",
    "outbox create-indexes",
    "dead-letters replay --all",
    "dead-letters drop --all --yes",
)


def test_a_laptop_can_read_marked_servers_but_no_command_changes_them(production, staging) -> None:
    mark(production)
    production.place("poison")
    production.process("first")
    production.place("parked")
    with closing(sqlite3.connect(production.folder / "orders.db")) as connection, connection:
        connection.execute("UPDATE reliamq_outbox SET parked_at = 1, error = 'rejected'")

    servers = {"broker": production.broker_file, "database": f"sqlite:///{production.folder}/orders.db"}
    before = list(map(contents, servers.values()))
    staging.configure(**servers)
    (staging.folder / "orders.jsonl").write_text('{"name": "trial"}')

    results = {line: staging.run(line) for line in CHANGES}
    assert {line: done for line, done in results.items() if REFUSAL not in done.stderr or not done.returncode} == {}

    staging.configure(profile="default", database="sqlite:///orders.db")
    with staging.running("dev", "--no-ui") as log:
        wait_until(lambda: REFUSAL in log.read_text(), describe=log.read_text)

    staging.configure(**servers)
    assert "poison" in staging.run("dead-letters list").stdout
    assert staging.run("environment show").stdout.count(": production") == 2
    assert "'environment' is missing" in staging.run("environment unmark --yes").stderr
    assert list(map(contents, servers.values())) == before

    production.run("environment unmark --yes")
    assert staging.run("environment show").stdout.count(": not marked") == 2


def test_the_release_without_marks_runs_beside_them(production) -> None:
    mark(production)
    production.place("first")

    variables = {**released.environment(released.RELEASE_0_3), **production.variables}
    del variables["RELIAMQ_ENVIRONMENT"]
    program = [sys.executable, "-c", "from reliamq.cli.main import main; main()", "run", "shop:app", "--relay"]
    with subprocess.Popen(program, cwd=production.folder, env=variables) as old:
        try:
            wait_until(lambda: production.handled() == ["first"])
            assert production.run("environment unmark --yes").returncode == 0
            mark(production)
            production.place("second")
            wait_until(lambda: production.handled() == ["first", "second"])
        finally:
            old.terminate()

    assert production.run("environment show").stdout.count(": production") == 3


def test_the_documented_copy_keeps_only_the_rows_of_the_application(production, staging, postgresql_server) -> None:
    with postgresql_server.fresh_database() as source, postgresql_server.fresh_database() as copy:
        production.configure(database=source)
        staging.configure(database=copy, environment="staging")
        mark(production)
        production.process("first")
        production.place("unsent")
        with psycopg.connect(source) as connection:
            connection.execute("CREATE TABLE accounts AS SELECT 'ada' AS name")

        for program, url in (("pg_dump", source), ("psql", copy)):
            ((*options, _),) = commands(PAGE, program)
            subprocess.run([postgresql_18() / program, *options, url], cwd=staging.folder, check=True)

        assert REFUSAL in staging.run("relay").stderr
        with psycopg.connect(copy) as connection:  # an hour later, the command need not watch for writes
            for table, column in WRITE_TIMES.items():
                connection.execute(f"UPDATE reliamq_{table} SET {column} = {column} - 3600")
        assert "is reset" in staging.run(f"environment reset-copy --confirm {address_of(make_url(copy))}").stdout

        assert "ERROR" not in staging.process("trial")
        assert staging.handled() == ["trial"]
        with psycopg.connect(copy) as connection:
            assert connection.execute("SELECT name FROM accounts").fetchall() == [("ada",)]
