"""A relay polls an empty outbox less often, but only while it listens and every commit has been announced."""

import logging
from contextlib import asynccontextmanager
from datetime import timedelta

import psycopg
import pytest
from sqlalchemy import Engine

from reliamq import outbox
from reliamq.outbox import SqlOutboxStore
from reliamq.outbox.wakeup.local import are_muted
from reliamq.settings import DEFAULT_TABLES
from tests.core.outbox.test_notifications import LISTENERS, Shop
from tests.support.outbox import Order, orders
from tests.support.statements import observing
from tests.support.tenants import sql
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio
CLAIM_STATEMENTS = {"WITH wanted": "lease", "SELECT anon_1.position": "read", "WITH verdict": "settle"}


class Polls(list):
    """The kind of each poll and claim of the outbox."""

    def record(self, statement, _parameters):
        if statement.startswith("SELECT EXISTS") and "reliamq_outbox_later" in statement:
            self.append("slow")
        elif statement.startswith("SELECT first.position"):
            self.append("fast")
        elif kind := next((kind for start, kind in CLAIM_STATEMENTS.items() if statement.startswith(start)), None):
            self.append(kind)

    async def wait_until_slow(self):
        self.clear()
        await eventually(lambda: self[-2:] == ["slow", "slow"])

    async def assert_fast(self):
        self.clear()
        await eventually(lambda: self.count("fast") >= 10)


@pytest.fixture(autouse=True)
def quiet_soon(monkeypatch, caplog):
    caplog.set_level(logging.INFO, "reliamq.outbox")
    monkeypatch.setattr("reliamq.outbox.quiet.EARLY_NOTIFICATION_SECONDS", 0.1)
    monkeypatch.setattr("reliamq.outbox.quiet.POLL_SECONDS", 0.1)


@asynccontextmanager
async def observed(shop):
    polls = Polls()
    with observing(Engine, polls.record):
        async with shop.running():
            yield polls


def commit_silently(url, *statements, **options):
    with psycopg.connect(url) as connection:
        outbox.insert(connection, orders, Order(account="silent", number=0), **options)
        for statement in statements:
            connection.execute(statement)


@pytest.mark.parametrize("driver", ["psycopg", pytest.param("asyncpg", marks=pytest.mark.full)])
async def test_polling_is_slow_until_a_message_comes_without_a_notification(postgresql_url, driver, caplog):
    shop = Shop(postgresql_url.replace("postgresql:", f"postgresql+{driver}:"))
    async with observed(shop) as polls:
        await polls.wait_until_slow()
        commit_silently(postgresql_url)
        await eventually(lambda: shop.handled)

        await polls.assert_fast()
        assert "slow" not in polls
        await eventually(lambda: "was added without a notification" in caplog.text)


async def test_polling_is_slow_again_after_a_late_notification(postgresql_url, monkeypatch, caplog):
    """A producer that is short of CPU may notify only after the relay has found its message."""
    monkeypatch.setattr("reliamq.outbox.quiet.LATE_NOTIFICATION_SECONDS", 3600)
    shop = Shop(postgresql_url)
    async with observed(shop) as polls:
        await polls.wait_until_slow()
        commit_silently(postgresql_url)
        await eventually(lambda: shop.handled)
        await polls.assert_fast()

        await sql(postgresql_url, "NOTIFY reliamq_outbox")
        await polls.wait_until_slow()
        assert "was added without a notification" not in caplog.text


@pytest.mark.full
async def test_a_commit_and_a_due_time_end_the_slow_sleep(postgresql_url, monkeypatch):
    shop = Shop(postgresql_url)
    async with observed(shop) as polls:
        commit_silently(postgresql_url, delay=timedelta(seconds=2))
        await polls.wait_until_slow()
        monkeypatch.setattr("reliamq.outbox.quiet.POLL_SECONDS", 3600)
        await shop.commit()
        await eventually(lambda: len(shop.handled) == 2)


async def test_an_announced_message_takes_two_statements(postgresql_url):
    shop = Shop(postgresql_url)
    async with observed(shop) as polls:
        await shop.commit()
        await eventually(lambda: shop.handled)
        await polls.wait_until_slow()

        polls.clear()
        await shop.commit()
        await eventually(lambda: "settle" in polls and polls[-1] == "slow")
        assert [kind for kind in polls if kind != "slow"] == ["lease", "settle"]


async def test_a_row_that_is_committed_during_a_send_is_claimed_without_a_poll(postgresql_url, monkeypatch):
    """Its commit may have woken only the relay of another process, which finds the bucket leased."""
    settle = SqlOutboxStore.settle

    async def commit_and_settle(*arguments, **options):
        monkeypatch.setattr(SqlOutboxStore, "settle", settle)
        commit_silently(postgresql_url)
        await settle(*arguments, **options)

    shop = Shop(postgresql_url)
    async with observed(shop) as polls:
        await polls.wait_until_slow()
        monkeypatch.setattr("reliamq.outbox.quiet.POLL_SECONDS", 3600)
        monkeypatch.setattr(SqlOutboxStore, "settle", commit_and_settle)
        await shop.commit()
        await eventually(lambda: len(shop.handled) == 2)


async def test_a_commit_is_awaited_after_a_notification_that_precedes_it(postgresql_url, monkeypatch):
    shop = Shop(postgresql_url)
    async with observed(shop) as polls:
        await polls.wait_until_slow()
        monkeypatch.setattr("reliamq.outbox.quiet.EARLY_NOTIFICATION_SECONDS", 3600)

        await sql(postgresql_url, "NOTIFY reliamq_outbox")
        await polls.assert_fast()
        commit_silently(postgresql_url)
        await eventually(lambda: shop.handled)
        await polls.wait_until_slow()


@pytest.mark.parametrize(("owner", "is_muted"), [("younger@fffffffffff", True), ("older@0", False), ("of-0.4", False)])
async def test_a_relay_leaves_notifications_to_a_younger_one_until_it_finds_a_row(postgresql_url, owner, is_muted):
    shop = Shop(postgresql_url)
    async with observed(shop) as polls:
        await polls.wait_until_slow()
        polls.clear()
        commit_silently(postgresql_url, f"UPDATE reliamq_outbox_lease SET owner = '{owner}', until = 1e10")
        await eventually(lambda: polls.count("lease") >= 3)
        assert are_muted(DEFAULT_TABLES) == is_muted

        await sql(postgresql_url, "UPDATE reliamq_outbox_lease SET owner = NULL, until = 0")
        await eventually(lambda: shop.handled and not are_muted(DEFAULT_TABLES))


@pytest.mark.full
@pytest.mark.parametrize(
    "obstacle",
    ["reliamq_outbox SET attempts = 1, available_at = 1e10", "reliamq_outbox_lease SET owner = 'dead', until = 1e10"],
)
async def test_polling_is_fast_while_a_row_waits_for_a_retry_or_a_lease(postgresql_url, obstacle):
    async with observed(Shop(postgresql_url)) as polls:
        await polls.wait_until_slow()
        commit_silently(postgresql_url, f"UPDATE {obstacle}")
        await polls.assert_fast()


@pytest.mark.full
@pytest.mark.parametrize("setting", [{"poll": "50ms"}, {"listen": False}])
async def test_an_explicit_setting_keeps_polling_fast(postgresql_url, setting):
    async with observed(Shop(postgresql_url, **setting)) as polls:
        await polls.assert_fast()
        assert "slow" not in polls


@pytest.mark.full
async def test_polling_is_fast_while_the_listener_is_disconnected(postgresql_url, monkeypatch):
    monkeypatch.setattr("reliamq.outbox.wakeup.listener.RECONNECT_DELAYS", {"first": 3600, "ceiling": 3600})
    async with observed(Shop(postgresql_url)) as polls:
        await polls.wait_until_slow()
        await sql(postgresql_url, f"SELECT pg_terminate_backend(pid) FROM ({LISTENERS}) AS listeners")
        await polls.assert_fast()


@pytest.mark.full
async def test_messages_are_sent_after_the_table_of_delayed_messages_is_dropped(postgresql_url):
    shop = Shop(postgresql_url)
    async with observed(shop) as polls:
        await polls.wait_until_slow()
        commit_silently(postgresql_url, "DROP TABLE reliamq_outbox_later")
        await eventually(lambda: shop.handled)
