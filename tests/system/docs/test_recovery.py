"""The runbook for a database, with the SQL from its page: a Django handler puts a primary key into its follow-up."""

import pytest
from sqlalchemy import make_url, text

from reliamq.database import open_sync_engine
from tests.support.django_fixtures import matrix, project as project
from tests.support.docs import titled

pytestmark = pytest.mark.full

HANDLERS = """
from pydantic import BaseModel
from reliamq.django import outbox
from shop.models import Order as Payment
from testapp.models import Note

class Paid(BaseModel):
    order: int
    payment: int

payments = app.topic("payments", Paid, key=lambda paid: paid.order)

@app.handler(orders, group="billing", effects="transaction")
def pay(placed: OrderPlaced) -> None:
    payment = Payment.objects.create(account=placed.account, amount=placed.amount)
    outbox.add(payments, Paid(order=placed.order, payment=payment.pk))

@app.handler(payments, group="ledger", effects="transaction")
def book(paid: Paid) -> None:
    Note.objects.create(text=f"payment {paid.payment}")
"""
WORK = """
from django.db import transaction
from reliamq.django import outbox
from shop.topics import OrderPlaced, orders
from testapp.tests.case import TABLES, sql, work_until

with transaction.atomic():
    for number in {orders}:
        outbox.add(orders, OrderPlaced(order=number, account="ada", amount=5))

inbox = TABLES["processed"]
handled_or_diverged = inbox.select().filter_by(group_name="ledger").where(inbox.c.message_type != "reliamq.renewed-id")
work_until(lambda: len(sql(handled_or_diverged)) == {ledger_rows})
"""
LOSE_BILLING = (
    "DELETE FROM shop_order",
    "DELETE FROM reliamq_processed WHERE group_name = 'billing'",
    "DELETE FROM reliamq_outbox_sent WHERE topic = 'payments'",
)
RESET_SEQUENCE = {
    "PostgreSQL": "ALTER SEQUENCE shop_order_id_seq RESTART",
    "MySQL and MariaDB": "ALTER TABLE shop_order AUTO_INCREMENT = 1",
    "SQLite": "DELETE FROM sqlite_sequence WHERE name = 'shop_order'",
}


def title_for(url):
    return next(title for title in RESET_SEQUENCE if make_url(url).get_backend_name() in title.lower())


def execute(url, *statements):
    """Return the first column of the last statement's rows."""
    with open_sync_engine(url) as engine, engine.begin() as connection:
        last = [connection.execute(text(statement)) for statement in statements][-1]
        return last.scalars().all() if last.returns_rows else []


def advance_sequences(url):
    title = title_for(url)
    returned = execute(url, *titled("operations/recovery.md", title).strip().split(";\n"))
    if title.startswith("MySQL"):
        execute(url, *returned)


def work(project, orders, ledger_rows):
    (project.folder / "program.py").write_text(WORK.format(orders=orders, ledger_rows=ledger_rows))
    project.manage("shell", "-c", "import program")


@matrix(full=["installed-sqlite", "installed-postgresql", "installed-mysql"])
def test_no_primary_key_is_issued_twice_and_the_changed_follow_ups_are_listed(project):
    project.configure('RELIAMQ["outbox"] = {"keep": "1d"}')
    with (project.folder / "shop" / "handlers.py").open("a") as handlers:
        handlers.write(HANDLERS)
    project.manage("migrate", "--run-syncdb")
    work(project, [1, 2], ledger_rows=2)

    # The three services share one database here, so only the rows of `billing` go back in time
    execute(project.url, *LOSE_BILLING, RESET_SEQUENCE[title_for(project.url)])
    advance_sequences(project.url)
    work(project, [3], ledger_rows=3)
    project.manage("reliamq", "reconcile", "--repair")
    work(project, [], ledger_rows=5)
    listing = project.manage("reliamq", "reconcile", "--strict", code=3)

    assert len(set(project.rows("SELECT text FROM testapp_note WHERE text LIKE 'payment %'"))) == 3
    assert "group 'ledger': 3 sent = 1 handled + 2 diverged" in listing

    review = listing.partition("run: python manage.py ")[2].splitlines()[0]
    project.manage(*review.split())
    project.manage("reliamq", "reconcile", "--strict")
