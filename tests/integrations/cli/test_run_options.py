"""`reliamq run` with `--group`, `--topic` and `--relay`."""

from __future__ import annotations

import os
import re
import signal
from pathlib import Path

import httpx
import pytest
from pydantic import BaseModel
from sqlalchemy.orm import Session

from reliamq import outbox
from reliamq.database import open_sync_engine
from reliamq.topics import Topic
from tests.integrations.cli.conftest import Run
from tests.integrations.cli.test_run import handled, log_of, running_worker
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import wait_until

MORE_HANDLERS = """
refunds = app.topic("refunds", Order)

for topic, group in [(orders, "mail"), (orders, "audit"), (refunds, "mail")]:
    @app.handler(topic, group=group, effects="repeatable")
    async def ignore(order: Order) -> None: ...
"""


class Order(BaseModel):
    number: int


@pytest.fixture(autouse=True)
def more_handlers(folder: Path) -> None:
    with (folder / "orders.py").open("a") as file:
        file.write(MORE_HANDLERS)


def started(folder: Path, role: str) -> list[int]:
    return [int(pid) for pid in re.findall(rf"{role} (\d+) started", log_of(folder))]


def add_to_outbox(folder: Path, number: int) -> None:
    with open_sync_engine(f"sqlite:///{folder}/database.db") as engine, Session(engine) as session, session.begin():
        outbox.add(session, Topic("orders", Order, key=lambda order: "ada"), Order(number=number))


@pytest.mark.full
def test_only_the_handlers_that_match_a_group_and_a_topic_run(folder: Path) -> None:
    with running_worker(folder, "--group", "g", "--group", "mail", "--topic", "orders"):
        wait_until(lambda: "consuming from" in log_of(folder))

    assert "broker.db: 'orders' for 'g', 'orders' for 'mail'\n" in log_of(folder)
    assert started(folder, "relay") == []


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ("--group nope", "group 'nope'"),
        ("--topic nope", "topic 'nope'"),
        ("--group g --topic refunds", "group 'g' has no handler for the selected topics"),
    ],
)
def test_a_name_that_selects_nothing_fails_before_a_worker_starts(run: Run, options: str, error: str) -> None:
    done = run("run", "orders:app", *options.split())

    assert done.returncode == 2
    assert error in done.stderr
    assert "started" not in done.stderr


def test_the_relay_needs_a_database(run: Run, folder: Path) -> None:
    (folder / "reliamq.toml").write_text('broker = "embedded:///broker.db"\n')

    done = run("run", "orders:app", "--relay")

    assert done.returncode == 2
    assert done.stderr.startswith("reliamq: --relay needs a database")


def test_an_application_without_handlers_is_referred_to_the_relay_command(run: Run, folder: Path) -> None:
    (folder / "producer.py").write_text("from reliamq import Reliamq\napp = Reliamq()\n")

    done = run("run", "producer:app", "--relay")

    assert done.returncode == 2
    assert "use 'reliamq relay'" in done.stderr


def test_the_relay_is_monitored_and_stops_gracefully(folder: Path) -> None:
    with running_worker(folder, "--relay", "--group", "g", "--metrics", "0", "--health", "0") as command:
        wait_until(lambda: "relaying from" in log_of(folder))
        (address,) = re.findall(r"http://\S+", log_of(folder))
        add_to_outbox(folder, 1)

        with httpx.Client(base_url=address, trust_env=False, timeout=TIMEOUT_SECONDS) as client:
            wait_until(lambda: handled(folder) == [1] and client.get("/readyz").is_success)
            wait_until(lambda: "reliamq_outbox_last_progress_seconds " in client.get("/metrics").text)

    assert command.wait() == 0
    assert "1 sent and confirmed" in log_of(folder)  # the relay logs this when it stops


@pytest.mark.soak
def test_one_relay_serves_several_workers_and_is_restarted_alone(folder: Path) -> None:
    with running_worker(folder, "--relay", "--health", "0", workers=2):
        wait_until(lambda: "relaying from" in log_of(folder))
        (address,) = re.findall(r"http://\S+", log_of(folder))
        (relay,) = started(folder, "relay")

        os.kill(relay, signal.SIGKILL)
        wait_until(lambda: "relay: " in httpx.get(f"{address}/readyz", trust_env=False, timeout=TIMEOUT_SECONDS).text)
        add_to_outbox(folder, 1)
        wait_until(lambda: handled(folder) == [1])

    assert f"relay {relay} was killed by signal 9; restarting" in log_of(folder)
    assert (len(started(folder, "relay")), len(started(folder, "worker"))) == (2, 2)
