"""reliamq's system checks. Only the checks for `check --database` and `check --deploy` connect to a server."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import wraps
from typing import Any

from django.core import checks
from django.db import connections
from django.db.migrations.recorder import MigrationRecorder

from reliamq.database import open_engine
from reliamq.django.failures import OperationFailed, run_operation
from reliamq.django.project import app
from reliamq.django.tables import missing_tables, recreate_tables_hint
from reliamq.durability.audit import audit_database, audit_durability
from reliamq.durability.audit.proxy import audit_proxy
from reliamq.operations.production.settings import audit_embedded_brokers
from reliamq.parts._acceptance import apply_acceptance
from reliamq.settings.audit import audit_variables
from reliamq.spi import Finding, ReliamqError, Severity

__all__ = ["register_checks"]

TAG = "reliamq"


def register_checks() -> None:
    """Register the checks with Django's system check framework."""
    checks.register(_check_broker, TAG)
    checks.register(_check_database_settings, TAG)
    checks.register(_check_tables, checks.Tags.database)
    checks.register(_check_deployment, TAG, deploy=True)


def _returns_list(check: Callable[..., Iterator[Any]]) -> Callable[..., list[Any]]:
    """Adapt a generator function to Django, which requires a check to return a list."""

    @wraps(check)
    def wrapper(**kwargs: object) -> list[Any]:
        return list(check(**kwargs))

    return wrapper


@_returns_list
def _check_broker(**_: object) -> Iterator[Any]:
    # These are only warnings, because migrations must be able to run without a broker
    if not app.settings.broker_urls:
        hint = "Set RELIAMQ['broker'] or RELIAMQ_BROKER, such as embedded:///broker.db or kafka://host:9092."
        yield checks.Warning("No broker is configured, so messages stay in the outbox.", hint, id="reliamq.W001")
        return

    try:
        app.specs()
    except ReliamqError as error:
        yield checks.Warning(f"The broker cannot be used: {error}", id="reliamq.W002")


@_returns_list
def _check_database_settings(**_: object) -> Iterator[Any]:
    connection = connections[app.alias]
    name = f"DATABASES['{app.alias}']"

    if app.settings.database is None:
        hint = "Set RELIAMQ['alias'] to a PostgreSQL, MySQL, MariaDB or SQLite database."
        yield checks.Error(f"reliamq does not support the ENGINE of {name}.", hint, id="reliamq.E001")

    if not connection.settings_dict["AUTOCOMMIT"]:
        text = f"{name} has AUTOCOMMIT off, so transaction.atomic() would not commit the effects of handlers."
        yield checks.Error(text, "Remove the setting.", id="reliamq.E002")

    if connection.vendor == "sqlite":
        yield from _check_sqlite(connection.settings_dict, name)


def _check_sqlite(settings_dict: dict[str, Any], name: str) -> Iterator[Any]:
    if settings_dict["NAME"] == ":memory:":
        text = f"{name} is an in-memory database, which relays and workers cannot access."
        yield checks.Warning(text, "Set NAME to the path of a file.", id="reliamq.W003")
    elif str(settings_dict["OPTIONS"].get("transaction_mode")).upper() not in ("IMMEDIATE", "EXCLUSIVE"):
        text = (
            f"{name} uses deferred transactions, so a transaction that reads and then writes fails immediately if a "
            "relay or a worker has written in between."
        )
        yield checks.Warning(text, "Set OPTIONS['transaction_mode'] to 'IMMEDIATE'.", id="reliamq.W004")


@_returns_list
def _check_tables(databases: Sequence[str] | None = None, **_: object) -> Iterator[Any]:
    if app.alias not in (databases or ()) or app.settings.database is None:
        return

    # `migrate` runs this check first, so it is only a warning, and is skipped until the last migration is applied
    connection = connections[app.alias]
    is_migrated = ("reliamq", "0004_sagas") in MigrationRecorder(connection).applied_migrations()
    if is_migrated and (missing := missing_tables(connection, app.settings.tables)):
        names = ", ".join(table.fullname for table in missing)
        text = f"The migrations have been applied, but the database lacks {names}."
        yield checks.Warning(text, f"To create them, {recreate_tables_hint(app.alias)}.", id="reliamq.W005")


@_returns_list
def _check_deployment(**_: object) -> Iterator[Any]:
    findings = [*audit_variables(app.settings), *audit_embedded_brokers(app.settings)]
    yield from map(_to_check_message, apply_acceptance(findings, app.settings.accepted_findings))

    if app.settings.broker_urls:
        yield from _run_audit("broker", _audit_broker)
    if app.settings.database is not None:
        yield from _run_audit("database", _audit_database)


def _run_audit(server: str, audit: Callable[[], Awaitable[Sequence[Finding]]]) -> Iterator[Any]:
    try:
        for finding in apply_acceptance(run_operation(audit), app.settings.accepted_findings):
            if finding.severity is not Severity.NOTE:
                yield _to_check_message(finding)
    except OperationFailed as error:
        yield checks.Warning(f"The {server} could not be audited: {error}", id="reliamq.W006")


def _to_check_message(finding: Finding) -> Any:
    text = f"{finding.summary} {finding.why}".strip()
    if finding.severity is Severity.ACCEPTED:
        return checks.Info(f"Accepted: {text}", id="reliamq.I001")

    hint = f"{finding.fix}\n\tName for accepted_findings: {finding.name}" if finding.name else finding.fix
    if finding.severity is Severity.LOSES:
        return checks.Error(text, hint, id="reliamq.E003")
    return checks.Warning(text, hint, id="reliamq.W007")


async def _audit_broker() -> Sequence[Finding]:
    return [*audit_durability(app.backend, app.settings.durability), *await app.audit()]


async def _audit_database() -> Sequence[Finding]:
    url = str(app.settings.database)
    async with open_engine(url) as engine:
        return [*await audit_database(engine, tables=app.settings.tables), *await audit_proxy(engine, url)]
