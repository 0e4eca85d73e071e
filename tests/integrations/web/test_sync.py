"""Synchronous code publishes and adds to the outbox, from any thread."""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from datetime import timedelta
from pathlib import Path

import anyio.to_thread
import pytest
from sqlalchemy import NullPool, create_engine, text
from sqlalchemy.orm import sessionmaker

from reliamq import ConfigurationError, Rejected, Reliamq, Settings, Unconfirmed, Unroutable, outbox, sync
from reliamq.testing import run
from tests.integrations.web.shops import Placed
from tests.support.broker_app import Broker
from tests.support.brokers import broker as broker, topic as topic
from tests.support.docs import python

ORDER = Placed(number=1)


@pytest.fixture(autouse=True)
def closing() -> Iterator[None]:
    yield
    sync.close()


def test_many_threads_publish_through_an_application_that_opens_once(app: Reliamq) -> None:
    events = []

    @asynccontextmanager
    async def lifespan(app: Reliamq) -> AsyncIterator[None]:
        async with anyio.create_task_group():  # it must end in the task in which it began
            events.append("open")
            yield
        events.append("closed")

    app = Reliamq(app.settings, lifespan=lifespan)
    orders = app.topic("orders", Placed, groups=["billing"])
    unread = app.topic("unread", Placed)
    with ThreadPoolExecutor(8) as threads:
        ids = set(threads.map(lambda number: sync.publish(app, orders, Placed(number=number)).message_id, range(100)))
    with pytest.raises(Unroutable):
        sync.publish(app, unread, ORDER)
    sync.close()

    assert (len(ids), events, app.is_open) == (100, ["open", "closed"], False)
    assert sync.publish(app, orders, ORDER, id="again").message_id == "again"


@pytest.mark.anyio
async def test_other_threads_can_use_an_open_application_but_the_event_loop_thread_cannot(app: Reliamq) -> None:
    orders = app.topic("orders", Placed)

    def send() -> None:
        sync.publish(app, orders, ORDER)
        with sync.transaction(app) as session:
            outbox.add(session, orders, Placed(number=2))

    for _ in range(2):  # each run has another database
        async with run(app) as stage:
            await anyio.to_thread.run_sync(send)
            await stage.settled()
            assert stage.published(orders) == [ORDER, Placed(number=2)]
    with pytest.raises(ConfigurationError, match="would block the event loop"):
        sync.publish(app, orders, ORDER)
    with pytest.raises(ConfigurationError, match="would block the event loop"), sync.transaction(app):
        pass


@pytest.mark.full
@pytest.mark.anyio
async def test_a_message_is_unconfirmed_if_the_loop_of_the_application_is_blocked(app: Reliamq) -> None:
    orders = app.topic("orders", Placed, groups=["billing"])
    async with app:
        with ThreadPoolExecutor() as threads, pytest.raises(Unconfirmed, match=r"message mine .* blocked"):
            threads.submit(sync.publish, app, orders, ORDER, id="mine", deadline=timedelta(milliseconds=10)).result()
        await anyio.wait_all_tasks_blocked()


@pytest.mark.anyio
async def test_only_the_first_transaction_needs_the_loop_of_the_application(app: Reliamq) -> None:
    def read() -> int:
        with sync.transaction(app) as session:
            return session.scalar(text("SELECT 1"))

    async with app:
        await anyio.to_thread.run_sync(read)
        with ThreadPoolExecutor(1) as thread:
            assert thread.submit(read).result() == 1  # this blocks the loop


def test_transactions_follow_a_sessionmaker_that_is_added_and_rebound(app: Reliamq, tmp_path: Path) -> None:
    def bind() -> object:
        with sync.transaction(app) as session:
            return session.get_bind()

    engine = create_engine(app.settings.database, poolclass=NullPool)
    sessions = sessionmaker(engine)
    assert bind() is bind() is not engine

    app.use_sessions(sessions)
    assert bind() is bind() is engine

    sessions.configure(bind=create_engine(f"sqlite:///{tmp_path}/other.db", poolclass=NullPool))
    with pytest.raises(ConfigurationError, match="database"):
        bind()


def test_without_a_broker_a_message_is_rejected_and_the_outbox_works(tmp_path: Path) -> None:
    with socket.socket() as closed_port:
        closed_port.bind(("127.0.0.1", 0))
        app = Reliamq(
            Settings(broker=f"redis://127.0.0.1:{closed_port.getsockname()[1]}", database=f"sqlite:///{tmp_path}/d")
        )
        orders = app.topic("orders", Placed)
        with pytest.raises(Rejected, match=r"message mine .* could not be opened"):
            sync.publish(app, orders, ORDER, id="mine", deadline=timedelta(milliseconds=200))
        with sync.transaction(app) as session:
            outbox.add(session, orders, ORDER)
        with pytest.raises(ZeroDivisionError), sync.transaction(app) as session:
            outbox.add(session, orders, ORDER)
            session.flush()
            raise ZeroDivisionError
        with sync.transaction(app) as session:
            assert session.scalar(text("SELECT count(*) FROM reliamq_outbox")) == 1
        sync.close()


def test_invalid_arguments_and_settings_are_reported(app: Reliamq) -> None:
    orders = app.topic("orders", Placed)
    other = Reliamq(Settings())
    with pytest.raises(ConfigurationError, match="app must be a Reliamq"):
        sync.publish(orders, app, ORDER)
    with pytest.raises(ConfigurationError, match="topic must be a topic of app"):
        sync.publish(other, orders, ORDER)
    with pytest.raises(ConfigurationError, match="deadline must be a timedelta"):
        sync.publish(app, orders, ORDER, deadline=5)
    with pytest.raises(ConfigurationError, match="no broker is configured"):
        sync.publish(other, other.topic("orders", Placed), ORDER)
    with pytest.raises(ConfigurationError, match="needs a database"), sync.transaction(other):
        pass


def test_closing_waits_for_the_outcomes_of_other_threads(app: Reliamq) -> None:
    started = threading.Event()

    @asynccontextmanager
    async def slowly(app: Reliamq) -> AsyncIterator[None]:
        started.set()
        await anyio.to_thread.run_sync(time.sleep, 0.1)
        yield

    app = Reliamq(app.settings, lifespan=slowly)
    with ThreadPoolExecutor() as threads:
        outcome = threads.submit(sync.publish, app, app.topic("orders", Placed, groups=["billing"]), ORDER, id="mine")
        started.wait()
        sync.close()

    assert (outcome.result().message_id, app.is_open) == ("mine", False)


FORKING = """
import os, sys
from contextlib import asynccontextmanager
from pydantic import BaseModel
from reliamq import Reliamq, outbox, sync

class Placed(BaseModel):
    number: int

@asynccontextmanager
async def lifespan(app):
    yield
    os.write(1, b"closed\\n")

app = Reliamq(lifespan=lifespan)
orders = app.topic(sys.argv[1], Placed, groups=["billing"])

def send():
    os.write(1, f"{sync.publish(app, orders, Placed(number=1)).message_id}\\n".encode())
    with sync.transaction(app) as session:
        outbox.add(session, orders, Placed(number=2))

send()
for _ in range(2):
    if os.fork() == 0:
        send()
        sys.exit()
assert [os.wait()[1], os.wait()[1]] == [0, 0]
send()
"""


def check_forks(folder: Path, topic: str, url: str) -> None:
    variables = {"RELIAMQ_BROKER": url, "RELIAMQ_DATABASE": "sqlite:///d.db"}
    output = python(folder, "-c", FORKING, topic, **variables).split()

    assert (output.count("closed"), len(set(output) - {"closed"})) == (4, 4)


@pytest.mark.full
def test_a_process_may_fork_after_publishing_and_each_process_closes_at_exit(tmp_path: Path) -> None:
    check_forks(tmp_path, "orders", "embedded:///broker.db")


@pytest.mark.soak
def test_a_process_may_fork_with_a_networked_broker(broker: Broker, topic: str, tmp_path: Path) -> None:
    check_forks(tmp_path, topic, broker.url_with())
