"""A Django project runs without the inbox's fingerprints, and reports a reused id once it has migrated."""

from __future__ import annotations

from tests.integrations.django_project.project import Project
from tests.support.django_fixtures import matrix
from tests.support.waiting import wait_until

DROP_COLUMN = """
from django.db import connection
connection.cursor().execute("ALTER TABLE reliamq_processed DROP COLUMN fingerprint")
"""
AGE_INBOX = """
from django.db import connection
connection.cursor().execute("UPDATE reliamq_processed SET expires_at = expires_at - 86400")
"""
PLACE = """
from django.db import transaction
from reliamq.django import outbox
from shop.topics import OrderPlaced, orders
with transaction.atomic():
    outbox.add(orders, OrderPlaced(order={number}, account="ada", amount=1), id="{id}")
"""


@matrix(full=["installed-sqlite", "installed-mysql"])
def test_a_reused_id_is_reported_after_the_migration(project: Project) -> None:
    def place(message_id: str, number: int, condition: str) -> None:
        project.manage("shell", "-c", PLACE.format(id=message_id, number=number))
        wait_until(lambda: project.rows(f"SELECT 1 FROM reliamq_processed WHERE {condition}"))

    project.manage("migrate")
    project.manage("migrate", "reliamq", "0004")
    project.manage("shell", "-c", DROP_COLUMN)
    with project.running("reliamq", "run", "--relay"):
        place("old", 1, "message_id = 'old'")

    project.manage("migrate")
    with project.running("reliamq", "run", "--relay") as worker:
        place("new", 2, "message_id = 'new'")
        place("new", 3, "message_id = 'new' AND fingerprint IS NULL")

    assert "message new was not applied, because its id is reused" in worker.log.read_text()


@matrix(full=["installed-sqlite", "installed-mysql"])
def test_a_late_duplicate_renews_its_id(project: Project) -> None:
    project.manage("migrate")
    with project.running("reliamq", "run", "--relay"):
        project.manage("shell", "-c", PLACE.format(id="webhook", number=1))
        wait_until(lambda: project.rows("SELECT 1 FROM reliamq_processed"))

        project.manage("shell", "-c", AGE_INBOX + PLACE.format(id="webhook", number=2))
        query = "SELECT message_id FROM reliamq_processed WHERE message_type = 'reliamq.renewed-id'"
        assert {row[0] for row in wait_until(lambda: project.rows(query))} == {"webhook"}
