"""Delayed messages, while processes of the released version run beside today's."""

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
from tests.system.upgrade.conftest import Deployment
from tests.system.upgrade.released import FIRST_RELEASE
from tests.system.upgrade.test_upgrade import check, finish, missing

pytestmark = [pytest.mark.soak, pytest.mark.timeout(3600)]
ORDERS = 30
INTERVAL = timedelta(seconds=0.1)


def place_delayed(deployment: Deployment, account: str, begin: datetime) -> None:
    """Add the orders of an account, the last one first, and cancel an extra order."""
    topic = Topic(deployment.topic, Order, key=lambda order: order.account)
    with open_sync_engine(deployment.database) as engine, Session(engine) as session, session.begin():
        session.execute(insert(accounts).values(name=account, last=ORDERS))
        ids = [
            outbox.add(session, topic, Order(account=account, number=number), at=begin + number * INTERVAL)
            for number in range(ORDERS + 1, 0, -1)
        ]
        assert outbox.cancel(session, topic, ids[0])


@pytest.mark.parametrize(
    "deployment",
    [
        pytest.param(("embedded", "sqlite"), id="sqlite"),
        pytest.param(("embedded", "psycopg"), id="postgresql"),
        pytest.param(("embedded", *MYSQL.values), marks=MYSQL.marks, id="mysql"),
    ],
    indirect=True,
)
def test_an_old_relay_ignores_delayed_messages_and_runs_beside_a_new_relay(
    deployment: Deployment,
) -> None:
    """O3 O9"""
    old = deployment.start(FIRST_RELEASE, "old", "serves")
    old.wait_for_first_effect()
    together = [deployment.start("today", f"new-{number}", "serves") for number in range(3)]  # each lacks two tables
    for process in together:
        process.wait_until(lambda: process.name in deployment.placed())  # noqa: B023  # it is called at once
    for process in together:
        process.stop()

    place_delayed(deployment, "overdue", datetime(2020, 1, 1, tzinfo=UTC))
    afterwards = {"soon": deployment.placed()["soon"] + 3}
    old.wait_until(lambda: not missing(deployment, afterwards))
    assert "overdue" not in {effect.account for effect in deployment.effects()}

    new = deployment.start("today", "new", "serves")
    new.wait_until(lambda: not missing(deployment, {"overdue": 1}))
    place_delayed(deployment, "coming", datetime.now(UTC))
    finish(deployment, old, new)

    check(deployment)
