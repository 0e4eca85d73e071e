"""A project that migrates every schema, and whose requests select one with `search_path`."""

import pytest

from tests.support.waiting import wait_until

MIGRATE_SCHEMA = """
from django.core.management import call_command
from django.db import connection
connection.cursor().execute("CREATE SCHEMA acme")
connection.cursor().execute("SET search_path = acme")
call_command("migrate")
"""
PLACE = """
from django.db import connection, transaction
from reliamq.django import outbox
from shop.topics import OrderPlaced, orders
with transaction.atomic():
    connection.cursor().execute("SET LOCAL search_path = acme, public")
    outbox.add(orders, OrderPlaced(order={number}, account="ada", amount=1), id="order-{number}")
"""


@pytest.mark.full
@pytest.mark.parametrize("project", ["installed-postgresql"], indirect=True)
def test_messages_are_delivered_before_and_after_the_first_start(project):
    project.manage("migrate")
    project.manage("shell", "-c", MIGRATE_SCHEMA)

    project.manage("shell", "-c", PLACE.format(number=1))
    assert project.rows("SELECT message_id FROM acme.reliamq_outbox") == []

    with project.running("reliamq", "run", "--relay"):
        wait_until(lambda: project.rows("SELECT 1 FROM reliamq_processed WHERE message_id = 'order-1'"))
        project.manage("shell", "-c", PLACE.format(number=2))
        wait_until(lambda: project.rows("SELECT 1 FROM reliamq_processed WHERE message_id = 'order-2'"))
