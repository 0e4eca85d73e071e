"""`reliamq outbox`: shows the outbox's backlog, and resends rows that the broker has rejected or lost."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from functools import partial
from typing import TYPE_CHECKING, Annotated

import typer

from reliamq.app import Internals, Reliamq, databases_of
from reliamq.cli.application import load_app
from reliamq.cli.arguments import App, Ids, Json, Limit, MessageId, Reveal, TenantName, Yes, command_group
from reliamq.cli.commands.outbox_replay import replay
from reliamq.cli.output.terminal import (
    EXIT_ERROR,
    confirm,
    escape_controls,
    fail_unknown_ids,
    message_fields,
    print_message,
    print_notice,
    print_records,
    require_ids_or_all,
)
from reliamq.cli.output.times import format_time
from reliamq.cli.runner import run_async
from reliamq.operations.failures import ParkedMessages
from reliamq.runtime.errors import summarize_error
from reliamq.runtime.text import describe_duration
from reliamq.spi import OutboxStatus, ParkedRow

if TYPE_CHECKING:  # these load SQLAlchemy
    from reliamq.outbox import SqlOutboxStore
    from reliamq.outbox.parked import Selection

__all__ = ["commands"]

commands = command_group("Inspect the outbox, and requeue, purge or replay its rows.")

SelectAll = Annotated[bool, typer.Option("--all", help="All parked rows of the application's topics.")]
Counts = tuple[OutboxStatus, int]
"""The status of an outbox, and its number of delayed messages."""


@commands.command()
def status(app: App, as_json: Json = False, tenant: TenantName = None) -> None:
    """Show the number of pending, delayed, parked and retained rows, and the age of the oldest pending row.

    Without --tenant, there is one line per tenant. Exit code 2: a tenant's database is unavailable.
    """
    application = load_app(app)
    if application.tenants is not None and tenant is None:
        _print_tenants(run_async(lambda: _count_all_tenants(application)), as_json)
        return

    counts = run_async(lambda: _count_outbox(application, tenant))
    typer.echo(json.dumps(_counts_as_json(counts)) if as_json else _format_counts(counts))


async def _count(store: SqlOutboxStore) -> Counts:
    return await store.status(), await store.later()


async def _count_outbox(app: Reliamq, tenant: str | None) -> Counts:
    async with databases_of(app) as databases:
        return await _count(databases.outbox(await databases.engine(tenant)))


async def _count_all_tenants(app: Reliamq) -> Mapping[str | None, Counts | Exception]:
    async with databases_of(app) as databases:
        return await databases.for_each(lambda engine: _count(databases.outbox(engine)))


def _print_tenants(by_tenant: Mapping[str | None, Counts | Exception], as_json: bool) -> None:
    if as_json:
        typer.echo(json.dumps({name: _counts_as_json(counts) for name, counts in by_tenant.items()}))
    else:
        lines = [f"{name}: {_format_counts(counts)}" for name, counts in by_tenant.items()]
        typer.echo(escape_controls("\n".join(lines)) or "no tenant is listed")

    if any(isinstance(counts, Exception) for counts in by_tenant.values()):
        raise typer.Exit(EXIT_ERROR)


def _counts_as_json(counts: Counts | Exception) -> dict[str, object]:
    if isinstance(counts, Exception):
        return {"error": summarize_error(counts)}

    outbox, delayed = counts
    return {**asdict(outbox), "kept_since": outbox.kept_since and format_time(outbox.kept_since), "later": delayed}


def _format_counts(counts: Counts | Exception) -> str:
    if isinstance(counts, Exception):
        return f"unknown: {summarize_error(counts)}"

    outbox, delayed = counts
    text = f"{outbox.waiting} pending"
    if outbox.oldest_seconds is not None:
        text += f", the oldest for {describe_duration(round(outbox.oldest_seconds))}"
    if outbox.retrying:
        text += f", {outbox.retrying} of them rejected before, up to {outbox.attempts} times"
    if delayed:
        text += f"; {delayed} delayed"
    text += f"; {outbox.parked} parked"
    if outbox.kept_since is not None:
        text += f"; {outbox.kept} sent and retained, since {format_time(outbox.kept_since)}"
    return text


@commands.command()
def parked(app: App, limit: Limit = 100, as_json: Json = False, tenant: TenantName = None) -> None:
    """List the parked rows, which the broker rejected on every attempt. When piped, the output is tab-separated."""
    outbox = ParkedMessages(load_app(app), tenant)
    rows = run_async(lambda: outbox.oldest(limit))
    print_records(("message", "topic", "attempts", "parked at", "error"), [_summary(row) for row in rows], as_json)


@commands.command()
def requeue(app: App, ids: Ids = None, select_all: SelectAll = False, tenant: TenantName = None) -> None:
    """Return parked rows to the relay, with a fresh attempt count. If any id is not parked, nothing is requeued."""
    require_ids_or_all(ids, select_all)
    outbox = ParkedMessages(load_app(app), tenant)
    selection = _select(outbox, ids or None)

    requeued = run_async(lambda: outbox.requeue_selected(ids or None, selection))
    typer.echo(f"{requeued} requeued")


@commands.command()
def show(message_id: MessageId, app: App, tenant: TenantName = None, reveal: Reveal = False) -> None:
    """Show a parked row: its body, its headers, and the reason why the broker rejected it."""
    application = load_app(app)
    rows = run_async(lambda: ParkedMessages(application, tenant).find(message_id))
    if not rows:
        fail_unknown_ids("parked row", [message_id])

    for parked_row in rows:
        fields = run_async(partial(message_fields, parked_row.row.message, application.topics, reveal=reveal))
        print_message({**_summary(parked_row), "attempts": parked_row.row.attempts, **fields})


@commands.command()
def purge(
    app: App, ids: Ids = None, select_all: SelectAll = False, yes: Yes = False, tenant: TenantName = None
) -> None:
    """Delete parked rows permanently, without sending them. If any id is not parked, nothing is deleted."""
    require_ids_or_all(ids, select_all)
    outbox = ParkedMessages(load_app(app), tenant)
    selection = _select(outbox, ids or None)
    if selection.counts:
        confirm(f"Remove {selection.counts.total()} messages that were never sent?", yes)

    removed = run_async(lambda: outbox.drop_selected(ids or None, selection))
    typer.echo(f"{removed} removed")


def _select(outbox: ParkedMessages, ids: Sequence[str] | None) -> Selection:
    """Select parked rows, and report the skipped ones. Exit with code 2 if an id has no parked row."""
    selection, skipped = run_async(lambda: outbox.select(ids))
    if selection.missing:
        fail_unknown_ids("parked row", selection.missing)

    if skipped:
        topics = ", ".join(skipped)
        print_notice(
            f"skipped {skipped.total()} in topics that this application does not declare ({topics}); select by id"
        )
    return selection


def _summary(parked_row: ParkedRow) -> dict[str, object]:
    return {
        "message": parked_row.row.message.id,
        "topic": parked_row.row.message.topic,
        "attempts": str(parked_row.row.attempts),
        "parked_at": format_time(parked_row.parked_at),
        "error": parked_row.error,
    }


commands.command()(replay)


@commands.command("create-indexes")
def create_indexes(
    app: App,
    sql: Annotated[bool, typer.Option("--sql", help="Print the statements, and change nothing.")] = False,
    tenant: TenantName = None,
) -> None:
    """Add the indexes that 'reliamq history' uses to tables that an older version has created.

    Workers and relays can keep running. Only SQLite blocks writers while it builds an index. The database user must own
    the tables. Without --tenant, the tables of all tenants are indexed.
    """
    from reliamq.history.storage import indexes  # loads SQLAlchemy

    application = load_app(app)
    tables = application.settings.tables

    async def migrate() -> int:
        created = 0
        async with databases_of(application) as databases:
            is_every_tenant = databases.has_tenants and tenant is None
            for name in await databases.tenant_names() if is_every_tenant else [tenant]:
                engine = await databases.engine(name)
                if name is not None:
                    typer.echo(f"-- tenant {name}")

                if sql:
                    for statement in await indexes.index_statements(engine, tables):
                        _print_statement(statement)
                else:
                    await Internals(application).environment.check_outbox(databases, name)
                    created += await indexes.create_indexes(engine, tables, _print_statement)
        return created

    created = run_async(migrate)
    if not sql:
        typer.echo(f"{created} created")


def _print_statement(statement: str) -> None:
    typer.echo(f"{statement};")
