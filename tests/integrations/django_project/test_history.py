"""A Django project links the messages of its handlers, and looks them up through `manage.py`."""

from __future__ import annotations

import json

import pytest

from tests.integrations.django_project.project import Project
from tests.support.waiting import wait_until

FOLLOWING_HANDLER = """

@app.handler(orders, group="following", effects="transaction")
def follow(placed: OrderPlaced) -> None:
    from reliamq.django import outbox

    if placed.order == 1:
        outbox.add(orders, OrderPlaced(order=2, account="bob", amount=1), id="second")
"""
PLACE = """
from django.db import connection, transaction
from reliamq.django import outbox
from shop.topics import OrderPlaced, orders
with transaction.atomic():
    outbox.add(orders, OrderPlaced(order=1, account="ada", amount=1), id="first", correlation_id="4711")
connection.cursor().execute("DROP INDEX reliamq_outbox_sent_id")  # as in the table of an older version
"""


@pytest.mark.soak
def test_manage_py_migrates_the_indexes_and_shows_a_chain(project: Project) -> None:
    project.configure("RELIAMQ['outbox'] = {'keep': '1d'}")
    with (project.folder / "shop" / "handlers.py").open("a") as handlers:
        handlers.write(FOLLOWING_HANDLER)
    project.manage("migrate")
    project.manage("shell", "-c", PLACE)

    assert project.manage("reliamq", "outbox", "create-indexes").endswith("1 created\n")
    with project.running("reliamq", "run", "--relay"):
        wait_until(lambda: len(project.rows("SELECT 1 FROM reliamq_outbox_sent")) == 2)

    (first,) = json.loads(project.manage("reliamq", "history", "bob", "--json").splitlines()[0])["messages"]
    (second,) = first["caused"]
    assert (first["id"], second["correlation_id"], second["causation_id"]) == ("first", "4711", "first")
