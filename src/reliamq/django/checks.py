"""Django's system checks for reliamq.  Only those of `check --database` and `check --deploy` ask a server."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import wraps
from typing import Any

from django.core import checks
from django.db import connections
from django.db.migrations.recorder import MigrationRecorder

from reliamq.audit import audit_database, audit_durability
from reliamq.database import open_engine
from reliamq.django.failures import OperationFailed, run_operation
from reliamq.django.project import app
from reliamq.django.tables import how_to_make_again, missing_tables
from reliamq.spi import Finding, ReliamqError, Severity

__all__ = ["register_checks"]

TAG = "reliamq"


def register_checks() -> None:
    """Tell Django of the checks."""
    checks.register(_check_broker, TAG)
    checks.register(_check_entry, TAG)
    checks.register(_check_tables, checks.Tags.database)
    checks.register(_audit, TAG, deploy=True)


def _listed(check: Callable[..., Iterator[Any]]) -> Callable[..., list[Any]]:
    """Make a list of what a check yields, because Django wants one."""
    return wraps(check)(lambda **arguments: list(check(**arguments)))


@_listed
def _check_broker(**_: object) -> Iterator[Any]:
    # These are no errors, because migrations must run where no broker is configured
    if not app.settings.broker_urls:
        hint = "Set RELIAMQ['broker'] or RELIAMQ_BROKER, such as embedded:///broker.db or kafka://host:9092."
        yield checks.Warning("No broker is configured, so messages stay in the outbox.", hint, id="reliamq.W001")
        return
    try:
        app.specs()
    except ReliamqError as error:
        yield checks.Warning(f"The broker cannot be used: {error}", id="reliamq.W002")


@_listed
def _check_entry(**_: object) -> Iterator[Any]:
    connection, name = connections[app.alias], f"DATABASES['{app.alias}']"
    if app.settings.database is None:
        hint = "Name a database of PostgreSQL, MySQL, MariaDB or SQLite in RELIAMQ['alias']."
        yield checks.Error(f"reliamq does not know the ENGINE of {name}.", hint, id="reliamq.E001")
    if not connection.settings_dict["AUTOCOMMIT"]:
        text = f"{name} has AUTOCOMMIT off, so transaction.atomic() would not commit the effects of handlers."
        yield checks.Error(text, "Remove the setting.", id="reliamq.E002")
    if connection.vendor == "sqlite":
        yield from _check_sqlite(connection.settings_dict, name)


def _check_sqlite(entry: dict[str, Any], name: str) -> Iterator[Any]:
    if entry["NAME"] == ":memory:":
        text = f"{name} is in memory, where no relay and no worker can reach it."
        yield checks.Warning(text, "Give it a file.", id="reliamq.W003")
    elif str(entry["OPTIONS"].get("transaction_mode")).upper() not in ("IMMEDIATE", "EXCLUSIVE"):
        text = f"In {name} a transaction that reads and then writes fails at once if a relay or a worker wrote between."
        yield checks.Warning(text, "Set OPTIONS['transaction_mode'] to 'IMMEDIATE'.", id="reliamq.W004")


@_listed
def _check_tables(databases: Sequence[str] | None = None, **_: object) -> Iterator[Any]:
    if app.alias not in (databases or ()) or app.settings.database is None:
        return
    connection = connections[app.alias]
    # `migrate` runs this check first: so it is no error, and it says nothing before the last migration
    is_migrated = ("reliamq", "0002_later_and_schedules") in MigrationRecorder(connection).applied_migrations()
    if is_migrated and (missing := missing_tables(connection, app.settings.tables)):
        text = f"The migrations have run, but the database lacks {', '.join(one.fullname for one in missing)}."
        yield checks.Warning(text, f"To make them, {how_to_make_again(app.alias)}.", id="reliamq.W005")


@_listed
def _audit(**_: object) -> Iterator[Any]:
    if app.settings.broker_urls:
        yield from _findings_of("broker", _audit_broker)
    if app.settings.database is not None:
        yield from _findings_of("database", _audit_database)


def _findings_of(server: str, audit: Callable[[], Awaitable[Sequence[Finding]]]) -> Iterator[Any]:
    try:
        yield from (_as_message(one) for one in run_operation(audit) if one.severity is not Severity.NOTE)
    except OperationFailed as error:
        yield checks.Warning(f"The {server} could not be audited: {error}", id="reliamq.W006")


def _as_message(finding: Finding) -> Any:
    kind, id = (checks.Error, "E003") if finding.severity is Severity.LOSES else (checks.Warning, "W007")
    return kind(str(finding).removesuffix(finding.fix).strip(), finding.fix, id=f"reliamq.{id}")


async def _audit_broker() -> Sequence[Finding]:
    return [*audit_durability(app.backend, app.settings.durability), *await app.audit()]


async def _audit_database() -> Sequence[Finding]:
    async with open_engine(str(app.settings.database)) as engine:
        return await audit_database(engine, tables=app.settings.tables)
