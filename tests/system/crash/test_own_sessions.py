"""With the application's sessionmaker, a worker that is killed at any step leaves exactly one effect (I1, I2).

The steps are the moments before and after each statement of the transaction, its commit and its acknowledgement.
"""

import itertools
import os
import signal

import anyio
import pytest
from sqlalchemy import event

from reliamq import Reliamq, Settings, outbox
from reliamq.backends import open_backend
from reliamq.settings import WorkerSettings
from tests.core.sessions.conftest import Item, Shop, save
from tests.support.databases import MYSQL, database_url
from tests.support.forked import exit_code_of
from tests.support.local_app import Order, working
from tests.support.timeouts import PROGRAM_TIMEOUT_SECONDS
from tests.support.waiting import eventually
from tests.system.crash.pipeline import LEASE, CrashingBackend


class Countdown:
    """Kills its process at the step with this number, counted from the delivery."""

    def __init__(self, number):
        self.number = number
        self.steps = []

    def at(self, step):
        if self.steps or step == "after receive":
            self.steps.append(step)
            if len(self.steps) == self.number:
                os.kill(os.getpid(), signal.SIGKILL)


def work(url, folder, kind, has_helpers, number, is_restart):
    """Handle order `number`. The first run publishes it, and dies at the step with that number."""
    countdown = Countdown(0 if is_restart else number)
    broker = f"embedded:///{folder}/broker-{number}.db"
    settings = Settings(broker=broker, database=url, worker=WorkerSettings(lease=LEASE))

    shop = Shop(url, kind)
    backend = CrashingBackend(open_backend(broker), countdown)
    backend.status = open_backend(broker).status
    shop.app = Reliamq(settings, backend=backend)
    shop.app.use_sessions(shop.maker, commit_as_savepoint=has_helpers)
    orders = shop.app.topic(f"orders-{number}", Order, key=lambda order: order.number)

    for name in ("before_cursor_execute", "after_cursor_execute", "commit"):
        event.listen(shop.sync_engine, name, lambda *_: countdown.at("statement"))
    event.listen(shop.events, "after_commit", lambda _: countdown.at("after commit"))

    def handle(order, session):
        # The names differ in each run, so that no constraint hides a second effect
        first = f"{number} first {is_restart}"
        outbox.add(session, orders, order, id=first, ignore_duplicate=True)  # after a flush, the commit inserts it
        save(session, first) if has_helpers else session.add(Item(name=first))
        session.add(Item(name=f"{number} second {is_restart}"))

    async def is_drained():
        return not any(group.unfinished for group in (await shop.app.status()).groups)

    async def run():
        async with working(shop.app):
            if not is_restart:
                await orders.publish(Order(number=number))
            await eventually(is_drained)
        if shop.is_async:
            await shop.engine.dispose()

    shop.add_handler(handle, orders)
    anyio.run(run)


def publish(url, number):
    """Commit a row and two messages in the application's own session, and die at the step with that number."""
    countdown = Countdown(number + 1)
    countdown.at("after receive")
    shop = Shop(url, "sync")
    orders = shop.app.topic("keyed", Order, key=lambda order: order.number)
    for name in ("before_cursor_execute", "after_cursor_execute", "commit"):
        event.listen(shop.sync_engine, name, lambda *_: countdown.at("statement"))
    event.listen(shop.events, "after_commit", lambda _: countdown.at("after commit"))

    with shop.maker() as session:
        outbox.add(session, orders, Order(number=number))
        session.flush()
        outbox.add(session, orders, Order(number=-number))
        save(session, str(number))


@pytest.mark.full
@pytest.mark.parametrize("driver", ["psycopg", MYSQL])
def test_a_publisher_that_crashes_at_any_step_commits_its_messages_only_with_its_row(driver, request, tmp_path):
    shop = Shop(database_url(request, driver, tmp_path), "sync")
    outbox.create_tables(shop.observer)

    for number in itertools.count(1):
        code = exit_code_of(publish, shop.url, number, timeout=PROGRAM_TIMEOUT_SECONDS)
        assert shop.count("reliamq_outbox") == 2 * len(shop.names())
        if code == 0:
            break
        assert code == -signal.SIGKILL

    assert 1 < len(shop.names()) < number, "the crashes must fall on both sides of the commit"


@pytest.mark.full
@pytest.mark.timeout(900)
@pytest.mark.parametrize("has_helpers", [False, True], ids=["plain", "committing"])
@pytest.mark.parametrize("kind", ["sync", "async"])
@pytest.mark.parametrize("driver", ["sqlite", "asyncpg"])
def test_a_crash_at_every_step_leaves_exactly_one_effect(driver, kind, has_helpers, request, tmp_path):
    url = database_url(request, driver, tmp_path)
    shop = Shop(url, "sync")
    applied_by = set()

    for number in itertools.count(1):
        arguments = (work, url, tmp_path, kind, has_helpers, number)
        if (code := exit_code_of(*arguments, False, timeout=PROGRAM_TIMEOUT_SECONDS)) == 0:
            break  # there are no more steps
        assert code == -signal.SIGKILL
        assert exit_code_of(*arguments, True, timeout=PROGRAM_TIMEOUT_SECONDS) == 0

        rows = [name.split()[1:] for name in shop.names() if name.startswith(f"{number} ")]
        assert rows in ([["first", run], ["second", run]] for run in ("False", "True")), number
        assert (shop.count("reliamq_outbox"), shop.count("reliamq_processed")) == (number, number)
        applied_by.add(rows[0][1])

    assert applied_by == {"False", "True"}, "the crashes must fall on both sides of the commit"
