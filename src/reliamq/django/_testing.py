"""Lets the synchronous test harness use Django's connection, also inside the transaction of a `TestCase`."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

from django.apps import apps
from django.db import connections
from sqlalchemy import Table, create_engine

from reliamq.django.database_url import database_url
from reliamq.outbox.deferral.atomic import never_defer
from reliamq.spi import ConfigurationError
from reliamq.testing._sync.database import OwnDatabase
from reliamq.testing._sync.shared import SharedConnection
from reliamq.testing.staging.database import is_named_for_tests

__all__ = ["DjangoDatabase"]

DRIVERS = {"sqlite3": "pysqlite", "MySQLdb": "mysqldb"}
"""SQLAlchemy's names for the drivers whose modules have other names."""


class DjangoDatabase(OwnDatabase):
    """This thread's connection to the database `alias`."""

    def __init__(self, alias: str) -> None:
        if not apps.is_installed("reliamq.django"):
            raise ConfigurationError("the test database lacks reliamq's tables; add 'reliamq.django' to INSTALLED_APPS")

        connection = connections[alias]
        name = str(connection.settings_dict["NAME"])
        is_in_memory = connection.vendor == "sqlite" and connection.is_in_memory_db()
        is_configured = name == str(connection.settings_dict["TEST"]["NAME"])
        if not (is_in_memory or is_configured or is_named_for_tests(name)):
            raise ConfigurationError(
                f"Django uses the database {name}, whose name lacks the word 'test', and the test harness would remove "
                "messages from its outbox; use a TestCase, or pytest's mark django_db"
            )

        never_defer(connection)
        shared = _share(connection, lambda: connection.in_atomic_block or _is_hidden(connection))
        super().__init__(shared.engine, str(database_url(connection)), shared, rolls_back=connection.in_atomic_block)

    def missing_tables(self, tables: Sequence[Table]) -> list[Table]:
        return []  # Django migrates the test database

    @contextmanager
    def writing(self) -> Iterator[None]:
        with ExitStack() as stack:
            for connection in connections.all(initialized_only=True):
                if connection.in_atomic_block and database_url(connection) is not None:
                    stack.enter_context(_hide_transaction(connection))
            yield


def _share(connection: Any, is_in_transaction: Callable[[], bool]) -> SharedConnection:
    def get_driver() -> Any:
        if connection.connection is None:
            connection.ensure_connection()
        return connection.connection

    package = connection.Database.__name__.partition(".")[0]
    template = create_engine(f"{connection.vendor}+{DRIVERS.get(package, package)}://")
    return SharedConnection(template, get_driver, is_in_transaction)


def _is_hidden(connection: Any) -> bool:
    return "_commit" in vars(connection)


@contextmanager
def _hide_transaction(connection: Any) -> Iterator[None]:
    """Make a connection appear to be in autocommit mode, and turn its transactions into savepoints.

    A handler's `atomic()` is then the outermost one, as in production: its `on_commit` callbacks run, and the commit
    fence applies. The methods with an underscore are those that each of Django's database backends implements.
    """
    connection.validate_no_broken_transaction()
    savepoints = _Savepoints(connection)
    replacements = {
        "autocommit": True,
        "in_atomic_block": False,
        "commit_on_exit": True,
        "needs_rollback": False,
        "atomic_blocks": [],
        "savepoint_ids": [],
        "run_on_commit": [],
        "execute_wrappers": [savepoints.execute, *connection.execute_wrappers],
        "close": savepoints.rollback,
        "_commit": savepoints.commit,
        "_rollback": savepoints.rollback,
        "_set_autocommit": savepoints.set_autocommit,
        "_start_transaction_under_autocommit": lambda: savepoints.set_autocommit(False),
    }

    attributes = vars(connection)
    originals = {name: attributes[name] for name in replacements if name in attributes}
    attributes.update(replacements)
    try:
        yield
    finally:
        for name in replacements:
            del attributes[name]
        attributes.update(originals)


class _Savepoints:
    """The transactions of a connection whose real transaction belongs to the test."""

    def __init__(self, connection: Any) -> None:
        self._connection = connection
        self._shared = _share(connection, lambda: True)
        self._name = ""

    def set_autocommit(self, autocommit: bool) -> None:
        with self._connection.wrap_database_errors:
            self._name = "" if autocommit else self._shared.begin()

    def commit(self) -> None:
        if not self._name:
            return

        if self._connection.vendor == "sqlite":  # its foreign keys are deferred
            self._connection.check_constraints()
        with self._connection.wrap_database_errors:
            self._shared.commit(self._name)
        self._name = ""

    def rollback(self) -> None:
        with self._connection.wrap_database_errors:
            self._shared.rollback(self._name)
        self._name = ""

    def execute(self, run: Callable[..., object], *arguments: Any) -> object:
        """Keep a failed statement outside of `atomic()` from aborting the test's transaction."""
        if self._name or self._connection.vendor != "postgresql":
            return run(*arguments)

        self.set_autocommit(False)
        try:
            result = run(*arguments)
            self.commit()
        finally:
            self.rollback()
        return result
