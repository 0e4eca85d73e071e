"""`reliamq outbox`: shows what waits and what is parked, and has rows sent again that a broker rejected or lost."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Annotated, NoReturn, TypeVar

import typer
from pydantic import TypeAdapter

from reliamq.app import Reliamq
from reliamq.cli.application import check_topic, load_app
from reliamq.cli.arguments import App, Ids, Json, Limit, Reveal, TenantName, Yes, command_group
from reliamq.cli.serving import run_async
from reliamq.cli.terminal import (
    REFUSED,
    ask,
    check_choice,
    plain,
    print_message,
    print_records,
    refuse,
    say,
    whole_message,
)
from reliamq.runtime.errors import summarize_error
from reliamq.settings.durations import Duration
from reliamq.spi import KeptWindow, OutboxStatus, OutboxStore, ParkedRow
from reliamq.stores.database import open_database, open_outbox, outbox_in
from reliamq.tenancy.listing import Tenants

if TYPE_CHECKING:  # they load SQLAlchemy
    from reliamq.outbox import SqlOutboxStore
    from reliamq.outbox.parked import ParkedRows, Selection
    from reliamq.tenancy.database import TenantDatabase

__all__ = ["commands"]

commands = command_group("The outbox of the configured database.")
Everything = Annotated[bool, typer.Option("--all", help="All parked rows of the application's topics.")]
WRITTEN = "how long ago, such as 2h, or a moment, such as 2026-11-25T10:00:00Z"
T = TypeVar("T")
Counts = tuple[OutboxStatus, int]
"""The status of an outbox, and how many messages wait for later."""


@dataclass(frozen=True, slots=True)
class _Outbox:
    """The outbox of an application, or of one of its tenants."""

    app: Reliamq
    tenant: str | None

    def ask(self, question: Callable[[OutboxStore], Awaitable[T]]) -> T:
        """Open the outbox, call `question` with it, and return the answer."""

        async def work() -> T:
            async with self.app.outbox_store(tenant=self.tenant) as store:
                return await question(store)

        return run_async(work)

    def with_parked(self, query: Callable[[ParkedRows], Awaitable[T]]) -> T:
        """Call `query` with the parked rows of the outbox, and return its result."""
        from reliamq.outbox.parked import ParkedRows

        async def work() -> T:
            async with open_database(self.app.settings, self.app.tenants, self.tenant) as engine:
                return await query(ParkedRows(engine, self.app.settings.tables))

        return run_async(work)


@commands.command()
def status(app: App, as_json: Json = False, tenant: TenantName = None) -> None:
    """Show how many rows wait, how long the oldest has waited, and how many rows are for later, parked or kept.

    Without --tenant, each tenant has a line.  Exit code 2 if the database of one does not answer.
    """
    application = load_app(app)
    if (tenants := application.tenants) is not None and tenant is None:
        _show_tenants(run_async(lambda: _count_all(application, tenants)), as_json)
        return
    found = run_async(lambda: _count_one(application, tenant))
    typer.echo(json.dumps(_for_json(found)) if as_json else _in_words(found))


async def _count(store: SqlOutboxStore) -> Counts:
    return await store.status(), await store.later()


async def _count_one(app: Reliamq, tenant: str | None) -> Counts:
    async with open_outbox(app.settings, app.tenants, tenant) as store:
        return await _count(store)


async def _count_all(app: Reliamq, tenants: Tenants) -> Mapping[str, Counts | Exception]:
    from reliamq.tenancy.directory import on_each, open_directory

    async def count(site: TenantDatabase) -> Counts:
        return await _count(outbox_in(await site.engine(), app.settings, has_tenants=True))

    async with open_directory(tenants, app.settings) as sites:
        await sites.refresh()
        return await on_each(sites.current.values(), count)


def _show_tenants(found: Mapping[str, Counts | Exception], as_json: bool) -> None:
    if as_json:
        typer.echo(json.dumps({name: _for_json(one) for name, one in found.items()}))
    else:
        typer.echo(
            plain("\n".join(f"{name}: {_in_words(one)}" for name, one in found.items())) or "no tenant is listed"
        )
    if any(isinstance(one, Exception) for one in found.values()):
        raise typer.Exit(REFUSED)


def _for_json(counts: Counts | Exception) -> dict[str, object]:
    if isinstance(counts, Exception):
        return {"error": summarize_error(counts)}
    found, later = counts
    return {**asdict(found), "kept_since": found.kept_since and _written(found.kept_since), "later": later}


def _in_words(counts: Counts | Exception) -> str:
    if isinstance(counts, Exception):
        return f"unknown: {summarize_error(counts)}"
    found, later = counts
    age = "" if found.oldest_seconds is None else f", the oldest for {found.oldest_seconds:.0f} s"
    if found.retrying:
        age += f", {found.retrying} of them rejected before, up to {found.attempts} times"
    kept = "" if found.kept_since is None else f"; {found.kept} sent ones kept, since {_written(found.kept_since)}"
    for_later = f"; {later} for later" if later else ""
    return f"{found.waiting} waiting{age}{for_later}; {found.parked} parked{kept}"


@commands.command()
def parked(app: App, limit: Limit = 100, as_json: Json = False, tenant: TenantName = None) -> None:
    """List parked rows, which the broker rejected at every attempt.  In a pipe, tabs separate the values of a row."""
    rows = _Outbox(load_app(app), tenant).ask(lambda store: store.parked(limit=limit))
    print_records(("message", "topic", "attempts", "parked at", "error"), [_short(one) for one in rows], as_json)


@commands.command()
def requeue(app: App, ids: Ids = None, everything: Everything = False, tenant: TenantName = None) -> None:
    """Have the relay send parked rows again, counting attempts from 0.  If one id is not parked, nothing is sent."""
    check_choice(ids, everything)
    outbox = _Outbox(load_app(app), tenant)
    topics = list(_select(outbox, ids or None).counts)
    typer.echo(f"{outbox.ask(lambda store: store.requeue(ids or None, topics=topics))} requeued")


@commands.command()
def show(message_id: str, app: App, tenant: TenantName = None, reveal: Reveal = False) -> None:
    """Show all of a parked row: the body, the headers, and why the broker rejected the message."""
    application = load_app(app)
    rows = _Outbox(application, tenant).with_parked(lambda parked_rows: parked_rows.load(message_id))
    if not rows:
        _refuse_missing([message_id])

    for found in rows:
        message = whole_message(found.row.message, application.topics, reveal=reveal)
        whole = {**_short(found), "attempts": found.row.attempts, **message}
        print_message(whole)


@commands.command()
def purge(
    app: App, ids: Ids = None, everything: Everything = False, yes: Yes = False, tenant: TenantName = None
) -> None:
    """Remove parked rows for good: their messages are never sent.  If one id is not parked, nothing is removed."""
    check_choice(ids, everything)
    outbox = _Outbox(load_app(app), tenant)
    selection = _select(outbox, ids or None)
    if selection.counts:
        ask(f"Remove {selection.counts.total()} messages that were never sent?", yes)

    # Rows that were parked during the prompt are not part of what the user has confirmed
    removed = outbox.with_parked(lambda rows: rows.purge(ids or None, list(selection.counts), selection.latest))
    typer.echo(f"{removed} removed")


def _select(outbox: _Outbox, ids: Sequence[str] | None) -> Selection:
    """Summarize the parked rows with these message ids; None: all parked rows of the application's topics.

    Exits with 2 if an id has no parked row.
    """
    selection = outbox.with_parked(lambda rows: rows.summarize(ids))
    if selection.missing:
        _refuse_missing(selection.missing)

    others = sorted(selection.counts.keys() - outbox.app.topics.keys())
    if ids is None and others:  # other applications may share the database
        left_out = sum(selection.counts.pop(topic) for topic in others)
        say(f"left out {left_out} of topics that the application does not have ({', '.join(others)}); name their ids")
    return selection


def _refuse_missing(ids: Sequence[str]) -> NoReturn:
    refuse(f"there is no parked row of message {', '.join(ids)}; nothing was done")


def _short(one: ParkedRow) -> dict[str, object]:
    return {
        "message": one.row.message.id,
        "topic": one.row.message.topic,
        "attempts": str(one.row.attempts),
        "parked_at": _written(one.parked_at),
        "error": one.error,
    }


@commands.command()
def replay(
    app: App,
    since: Annotated[str, typer.Option(metavar="TIME", help=f"What was sent from then on: {WRITTEN}.")],
    until: Annotated[str | None, typer.Option(metavar="TIME", help="And before then.")] = None,
    topic: Annotated[str | None, typer.Option(help="Only of this topic.")] = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Show what would be sent, and change nothing.")] = False,
    yes: Yes = False,
    tenant: TenantName = None,
) -> None:
    """Send kept rows again after a broker has lost data.  Groups skip messages that they have applied already.

    The setting outbox.keep says how long rows are kept.  A running relay sends them.  Repeatable effects happen again.
    """
    begin, end = _moment("--since", since), None if until is None else _moment("--until", until)
    outbox = _Outbox(load_app(app), tenant)
    window = outbox.ask(lambda store: store.kept(since=begin, until=end, topic=topic))
    _show(outbox.app, window, topic)
    if dry_run or not window.rows:
        typer.echo(f"{window.rows} would be replayed" if dry_run else "0 replayed")
        return
    ask(f"Send {window.rows} rows again?", yes)
    # The window that was shown: "two hours ago" is another moment once somebody has thought it over
    sent = outbox.ask(lambda store: store.replay(since=window.since, until=window.until, topic=topic))
    typer.echo(f"{sent} replayed")


def _show(app: Reliamq, window: KeptWindow, topic: str | None) -> None:
    if not window.rows and topic is not None:
        check_topic(app, topic)
    if window.since < window.complete_from:
        say(f"what was sent before {_written(window.complete_from)} is gone (outbox.keep)")
    if window.oldest_sent_at is None:
        say("no sent row is kept")
    elif window.since < window.oldest_sent_at:
        say(f"the oldest row that is kept was sent at {_written(window.oldest_sent_at)}")
    if window.rows:
        rows = [
            {
                "topic": one.topic,
                "rows": one.rows,
                "from": _written(one.first_sent_at),
                "to": _written(one.last_sent_at),
            }
            for one in window.topics
        ]
        print_records(("topic", "rows", "first sent", "last sent"), rows)


def _moment(option: str, text: str) -> datetime | timedelta:
    """Read the time in an option: a moment with its time zone, or how long ago, such as `2h`.  Else exit with 2."""
    found: datetime | timedelta | None = None
    with suppress(ValueError):
        found = datetime.fromisoformat(text)
    with suppress(ValueError):
        if found is None and ":" not in text:  # 10:00 would be ten hours
            found = TypeAdapter[timedelta](Duration).validate_python(text)
    if found is None:
        refuse(f"{option} {text}: must be {WRITTEN}")
    if isinstance(found, datetime) and found.tzinfo is None:
        refuse(f"{option} {text}: a moment needs its time zone, such as 2026-11-25T10:00:00Z")
    if isinstance(found, timedelta) and found <= timedelta(0):
        refuse(f"{option} {text}: must be in the past")
    return found


def _written(moment: datetime) -> str:
    return moment.isoformat(timespec="seconds")
