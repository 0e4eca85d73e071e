"""Django creates the tables only in the configured database, and they do not affect its other commands."""

from io import StringIO

import anyio
import pytest
from django.apps import apps
from django.core import checks
from django.core.management import call_command
from django.db import connections, transaction
from sqlalchemy import select
from sqlalchemy.schema import DropTable
from testapp.handlers import Query, queries
from testapp.tests.case import TABLES, Case, sql

from reliamq import ConfigurationError
from reliamq.django import app, outbox


async def start() -> None:
    async with app:
        pass


def migrate_again() -> None:
    call_command("migrate", "reliamq", "zero", database=app.alias, verbosity=0)
    call_command("migrate", "reliamq", database=app.alias, verbosity=0)


class TableTests(Case):
    def test_makemigrations_finds_nothing_to_do(self) -> None:
        call_command("makemigrations", "--check", stdout=StringIO())

    def test_reliamq_uses_the_test_database(self) -> None:
        assert connections[app.alias].settings_dict["NAME"].rpartition("/")[2] in app.settings.database
        assert "test" in app.settings.database

    def test_no_other_database_gets_tables(self) -> None:
        for alias in set(connections) - {app.alias}:
            assert [name for name in connections[alias].introspection.table_names() if "outbox" in name] == []

    def test_dumpdata_queries_no_table(self) -> None:
        call_command("dumpdata", "reliamq", "--all", stdout=(output := StringIO()))

        assert output.getvalue().strip() == "[]"

    def test_a_test_database_without_migrations_gets_the_tables(self) -> None:
        sql(DropTable(TABLES["lock"]))
        self.addCleanup(migrate_again)

        with self.settings(
            MIGRATION_MODULES={config.label: None for config in apps.get_app_configs()}
        ):  # as MIGRATE: False
            call_command("migrate", database=app.alias, run_syncdb=True, verbosity=0)

        anyio.run(start)

    def test_a_missing_table_is_reported_and_a_migration_creates_it_without_data_loss(self) -> None:
        with transaction.atomic(using=app.alias):
            pending_id = outbox.add(queries, Query())
        sql(DropTable(TABLES["lock"]))

        with pytest.raises(ConfigurationError, match=rf"lacks \S*{TABLES['lock'].name}; run 'manage.py migrate"):
            anyio.run(start)
        assert "reliamq.W005" in [message.id for message in checks.run_checks(databases=[app.alias])]
        migrate_again()

        anyio.run(start)
        assert [row.message_id for row in sql(select(TABLES["outbox"]))] == [pending_id]
