"""Messages for later, while processes of the released version run beside today's."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest
from sqlalchemy import insert
from sqlalchemy.orm import Session

from reliamq import outbox
from reliamq.database import open_sync_engine
from reliamq.topics import Topic
from tests.support.databases import MYSQL
from tests.system.upgrade.application import Order, accounts
from tests.system.upgrade.conftest import Surroundings
from tests.system.upgrade.released import FIRST_RELEASE
from tests.system.upgrade.test_upgrade import check, finish, missing

pytestmark = [pytest.mark.soak, pytest.mark.timeout(3600)]
ORDERS, APART = 30, timedelta(seconds=0.1)


def place_for_later(surroundings: Surroundings, account: str, begin: datetime) -> None:
    """Add the orders of an account, the last one first, and cancel one that is too many."""
    topic = Topic(surroundings.topic, Order, key=lambda order: order.account)
    with open_sync_engine(surroundings.database) as engine, Session(engine) as session, session.begin():
        session.execute(insert(accounts).values(name=account, last=ORDERS))
        ids = [
            outbox.add(session, topic, Order(account=account, number=number), at=begin + number * APART)
            for number in range(ORDERS + 1, 0, -1)
        ]
        assert outbox.cancel(session, topic, ids[0])


@pytest.mark.parametrize(
    "surroundings",
    [
        pytest.param(("embedded", "sqlite"), id="sqlite"),
        pytest.param(("embedded", "psycopg"), id="postgresql"),
        pytest.param(("embedded", *MYSQL.values), marks=MYSQL.marks, id="mysql"),
    ],
    indirect=True,
)
def test_a_released_relay_leaves_later_messages_waiting_and_shares_the_work_with_a_new_one(
    surroundings: Surroundings,
) -> None:
    """O3 O9"""
    old = surroundings.start(FIRST_RELEASE, "old", "serves")
    old.wait_until_it_works()
    together = [surroundings.start("today", f"new-{number}", "serves") for number in range(3)]  # each lacks two tables
    for process in together:
        process.wait_until(lambda: process.name in surroundings.placed())  # noqa: B023  # it is called at once
    for process in together:
        process.stop()

    place_for_later(surroundings, "overdue", datetime(2020, 1, 1, tzinfo=UTC))
    afterwards = {"soon": surroundings.placed()["soon"] + 3}
    old.wait_until(lambda: not missing(surroundings, afterwards))
    assert "overdue" not in {one.account for one in surroundings.effects()}

    new = surroundings.start("today", "new", "serves")
    new.wait_until(lambda: not missing(surroundings, {"overdue": 1}))
    place_for_later(surroundings, "coming", datetime.now(UTC))
    finish(surroundings, old, new)

    check(surroundings)
