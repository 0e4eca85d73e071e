"""In Django, key locks add no deadlock, and a message shares the fate of its `atomic()` block."""

import pytest

from tests.support.tiers import full

ON_MYSQL = pytest.param("installed-mysql", marks=pytest.mark.xdist_group("mysql"))
PROGRAM = """
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from threading import Barrier
from unittest import TestCase

from django.db import IntegrityError, connection, connections, transaction
from shop.topics import OrderPlaced, orders
from testapp.models import Note

from reliamq.django import outbox

check = TestCase()
barrier = Barrier(2, timeout=30)


def add(number, account="ada", **options):
    Note.objects.create(text=str(number))
    outbox.add(orders, OrderPlaced(order=number, account=account, amount=1), **options)


def take_stored():
    with connection.cursor() as cursor:
        cursor.execute("SELECT body FROM reliamq_outbox ORDER BY position")
        numbers = [OrderPlaced.model_validate_json(bytes(body)).order for (body,) in cursor.fetchall()]
        cursor.execute("DELETE FROM reliamq_outbox")

    check.assertCountEqual(map(str, numbers), Note.objects.values_list("text", flat=True))
    Note.objects.all().delete()
    return numbers


def job(first, second):
    with transaction.atomic():
        add(first, "ab"[first % 2])
        barrier.wait()
        add(second, "ab"[second % 2])
    connections.close_all()


with ThreadPoolExecutor(2) as threads:
    list(threads.map(job, [0, 3], [1, 2]))
check.assertIn(take_stored(), ([0, 1, 3, 2], [3, 2, 0, 1]))

with transaction.atomic():
    with suppress(LookupError), transaction.atomic():
        add(0)
        raise LookupError
    add(1)
    with connection.execute_wrapper(lambda execute, *arguments: execute(*arguments)):
        add(2, id="two", ignore_duplicate=True)
    with check.assertRaises(IntegrityError), transaction.atomic():
        add(3, id="two")
    with transaction.atomic():
        add(4)
check.assertEqual(take_stored(), [1, 2, 4])

with transaction.atomic():
    add(1)
    check.assertEqual(take_stored(), [1])

for end in (connection.close, lambda: transaction.set_rollback(True)):
    with transaction.atomic():
        add(1)
        end()
    with transaction.atomic():
        add(2)
    check.assertEqual(take_stored(), [2])

if connection.vendor == "mysql":
    connection.cursor().execute("DELETE FROM reliamq_outbox_key_lock")
with check.assertRaises(Exception), transaction.atomic():
    add(1)
    if connection.vendor == "postgresql":
        Note.objects.create(text="orphan", about_id=-1)
check.assertEqual(take_stored(), [])
"""


@pytest.mark.parametrize("project", ["installed-postgresql", *full("oldest-postgresql"), ON_MYSQL], indirect=True)
def test_keys_are_locked_at_the_commit(project):
    project.manage("migrate", "--run-syncdb")
    (project.folder / "locking.py").write_text(PROGRAM)

    project.manage("shell", "-c", "import locking")
