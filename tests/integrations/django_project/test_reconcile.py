"""`manage.py reliamq reconcile` reads the inbox that Django's handlers write."""

from __future__ import annotations

import sqlite3
from contextlib import closing

import pytest

from tests.integrations.django_project.project import Project
from tests.support.waiting import wait_until

ADD = """
from django.db import transaction
from reliamq.django import outbox
from shop.topics import OrderPlaced, orders

with transaction.atomic():
    for number in (1, 2):
        outbox.add(orders, OrderPlaced(order=number, account="ada", amount=5), id=f"order-{number}")
"""


@pytest.mark.soak
def test_a_lost_message_is_found_and_repaired(project: Project) -> None:
    project.configure('RELIAMQ["outbox"] = {"keep": "1d"}')
    project.manage("migrate")
    project.manage("shell", "-c", ADD)

    def count(rows: str) -> int:
        return len(project.rows(f"SELECT message_id FROM reliamq_{rows}"))

    with project.running("reliamq", "relay") as relay:
        wait_until(lambda: not count("outbox"))
        assert relay.stop() == 0
    with closing(sqlite3.connect(project.folder / "broker.db")) as broker, broker:
        broker.execute("DELETE FROM message WHERE id = 'order-1'")

    with project.running("reliamq", "run"):
        wait_until(lambda: count("processed WHERE group_name = 'accounting'") == 1)
        assert "1 handled + 1 missing\n  missing: order-1\n" in project.manage("reliamq", "reconcile", code=1)
        project.manage("reliamq", "reconcile", "--repair")
        wait_until(lambda: count("processed WHERE group_name = 'accounting'") == 2)
