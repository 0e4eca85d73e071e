"""`reliamq status`: shows the lag of each consumer group, the backlog of the outbox and the open sagas."""

from __future__ import annotations

import json
import sys
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, suppress
from dataclasses import asdict
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Annotated, NoReturn

import typer
from pydantic import TypeAdapter

from reliamq.app import Paused, Status, status_reader
from reliamq.brokers.groups import describe_unchecked
from reliamq.cli.application import load_shared_app
from reliamq.cli.arguments import Json, Target
from reliamq.cli.output.tables import format_age, format_table
from reliamq.cli.output.terminal import escape_controls, fail, print_notice
from reliamq.cli.runner import run_async
from reliamq.monitoring import SagaStatus
from reliamq.monitoring.ages import Age, list_ages
from reliamq.monitoring.assessment import seems_unattended
from reliamq.monitoring.findings import known_lag
from reliamq.runtime.errors import summarize_error
from reliamq.runtime.polling import poll
from reliamq.runtime.text import visible
from reliamq.settings.durations import Duration
from reliamq.spi import GroupStatus, MissingExtra, OutboxStatus

__all__ = ["status"]

WATCH_SECONDS = 2.0
NO_RELAY = (
    "outbox: no relay is running, or the relays are behind or cannot reach the broker; "
    "'reliamq relay MODULE:APP' starts one"
)
COLUMNS = ("topic", "group", "lag", "oldest", "retrying", "dead", "consumers")

type Connect[T] = Callable[[], AbstractAsyncContextManager[Callable[[], Awaitable[T]]]]


def status(
    target: Target,
    watch: Annotated[bool, typer.Option("--watch", help="Refresh every two seconds, until Ctrl-C.")] = False,
    as_json: Json = False,
    max_age: Annotated[
        str | None, typer.Option(metavar="TIME", help="Exit with code 1 if a pending message is older, such as 5m.")
    ] = None,
    all_services: Annotated[
        bool, typer.Option("--all", help="Show every service, with problems first, like the dashboard's system page.")
    ] = False,
) -> None:
    """Show the lag, the oldest message and the consumers of each group, the outbox backlog, and the open sagas.

    A number with ~ is an estimate, and ? means unknown. This command is read-only.
    """
    limit = None if max_age is None else _parse_max_age(max_age)
    app = load_shared_app(target)

    if not all_services:
        render = partial(_render, as_json=as_json)
        _report(partial(status_reader, app), render, list_ages, limit, watch=watch, as_json=as_json)

    try:
        from reliamq.cli.commands.system_status import format_system, system_reader
        from reliamq.ui.system.assembly import list_system_ages
    except MissingExtra:
        fail("--all needs an extra; run: pip install 'reliamq[ui]'")
    render = partial(format_system, is_json=as_json)
    _report(partial(system_reader, app), render, list_system_ages, limit, watch=watch, as_json=as_json)


def _render(snapshot: Status, *, as_json: bool) -> str:
    return json.dumps(_as_json(snapshot)) if as_json else escape_controls("\n".join(_format_status(snapshot)))


def _report[T](
    connect: Connect[T],
    render: Callable[[T], str],
    ages_of: Callable[[T], Iterable[Age]],
    limit: float | None,
    *,
    watch: bool,
    as_json: bool,
) -> NoReturn:
    def show(snapshot: T) -> bool:
        """Print the status, and return whether it violates --max-age."""
        typer.echo(render(snapshot))

        violations = [] if limit is None else _find_violations(ages_of(snapshot), limit)
        for violation in violations:
            print_notice(violation)
        return bool(violations)

    async def read_once() -> T:
        async with connect() as read:
            return await read()

    if watch:
        run_async(lambda: _watch(connect, show, clear_screen=sys.stdout.isatty() and not as_json))
    raise typer.Exit(1 if show(run_async(read_once)) else 0)


async def _watch[T](connect: Connect[T], show: Callable[[T], object], *, clear_screen: bool) -> None:
    """Show the status until cancelled, and reconnect after a transient error."""
    from reliamq.cli.output.errors import describe_transient_error

    async def refresh(read: Callable[[], Awaitable[T]]) -> None:
        snapshot = await read()
        if clear_screen:
            typer.echo("\x1b[H\x1b[2J", nl=False)
        show(snapshot)

    async def connect_and_refresh() -> None:
        async with connect() as read:
            await poll(partial(refresh, read), WATCH_SECONDS)

    def report_error(error: Exception) -> None:
        reason = None if isinstance(error, BrokenPipeError) else describe_transient_error(error)
        if reason is None:
            raise error
        print_notice(f"{reason}; retrying")

    await poll(connect_and_refresh, WATCH_SECONDS, report_error)


def _parse_max_age(text: str) -> float:
    seconds = -1.0
    with suppress(ValueError):
        seconds = TypeAdapter[timedelta](Duration).validate_python(text).total_seconds()
    if seconds < 0:
        fail(f"--max-age {text}: must be a duration, such as 90s, 5m or 2h")
    return seconds


def _find_violations(ages: Iterable[Age], limit: float) -> list[str]:
    """Return a line for each subject that has, or may have, a message older than `limit` seconds."""
    violations: dict[str, str] = {}
    for age in ages:
        if age.seconds > limit:
            violations[age.subject] = f"the oldest {age.noun} has waited for {format_age(age.seconds)}"
        elif age.doubt:
            violations.setdefault(age.subject, f"{age.doubt}, so they may be too old")
    return [visible(f"{subject}: {violation}") for subject, violation in violations.items()]


# --- JSON output ---


def _as_json(snapshot: Status) -> dict[str, object]:
    groups = [_group_as_json(group) for group in snapshot.groups or ()]
    document: dict[str, object] = {
        "time": datetime.now(UTC).isoformat(timespec="seconds"),
        "groups": None if snapshot.groups is None else groups,
        "undeclared": [{"topic": topic, "group": group} for topic, group in snapshot.undeclared],
        "outbox": snapshot.outbox and _outbox_as_json(snapshot.outbox),
    }

    if snapshot.tenants is not None:
        document["tenants"] = {name: _outbox_as_json(outbox) for name, outbox in snapshot.tenants.items()}
    if snapshot.unchecked:
        document["unchecked"] = [asdict(entry) for entry in snapshot.unchecked]
    if snapshot.away:
        document["away"] = {name: summarize_error(error) for name, error in snapshot.away.items()}
    if snapshot.paused != {}:  # None means unknown, and is printed as null
        document["paused"] = snapshot.paused and _pauses_as_json(snapshot.paused)
    if snapshot.sagas or snapshot.saga_errors:
        document["sagas"] = {name: asdict(saga) for name, saga in snapshot.sagas.items()}
    if snapshot.saga_errors:
        document["saga_errors"] = [
            {"tenant": tenant, "error": summarize_error(error)} for tenant, error in snapshot.saga_errors.items()
        ]
    if snapshot.findings:
        document["findings"] = [asdict(finding) for finding in snapshot.findings]
    if snapshot.migration is not None:
        document["migration"] = {**asdict(snapshot.migration), "is_complete": snapshot.migration.is_complete}
    return document


def _group_as_json(group: GroupStatus) -> dict[str, object]:
    unknown = {"is_lag_unknown": True} if known_lag(group) is None else {}
    return {**asdict(group), "estimates": sorted(group.estimates), **unknown}


def _pauses_as_json(paused: Mapping[str, Paused]) -> dict[str, object]:
    return {
        group: {"since": pause.since.isoformat(timespec="seconds"), "by": pause.by} for group, pause in paused.items()
    }


def _outbox_as_json(outbox: OutboxStatus | Exception) -> dict[str, object]:
    if isinstance(outbox, Exception):
        return {"error": summarize_error(outbox)}
    return {name: getattr(outbox, name) for name in ("waiting", "oldest_seconds", "retrying", "parked")}


# --- Text output ---


def _format_status(snapshot: Status) -> Iterator[str]:
    if snapshot.groups:
        yield from format_table([COLUMNS, *map(_group_row, snapshot.groups)], name_columns=2)
        yield from _format_assignments(snapshot.groups)
    elif snapshot.groups is None:
        yield "groups: this backend does not report consumer lag"
    elif not snapshot.undeclared and not snapshot.away:
        yield "groups: the application has none"

    for name, error in snapshot.away.items():
        yield f"broker {name}: its groups are omitted: {summarize_error(error)}"
    for topic, group in snapshot.undeclared:
        yield f"{topic}/{group}: not declared on the broker; the application declares it at its first start"
    for line in describe_unchecked(snapshot.unchecked):
        yield visible(f"not checked: {line}")
    yield from _format_pauses(snapshot.paused)

    if snapshot.outbox is not None:
        yield ""
        yield f"outbox: {_format_outbox(snapshot.outbox)}"
        if seems_unattended(snapshot.outbox):
            yield NO_RELAY

    for name, outbox in (snapshot.tenants or {}).items():
        if isinstance(outbox, Exception):
            yield f"tenant {name}: not counted: {summarize_error(outbox)}"
        elif outbox.waiting or outbox.parked:
            yield f"tenant {name}: {_format_outbox(outbox)}"

    if snapshot.sagas or snapshot.saga_errors:
        yield ""
    for name, saga in snapshot.sagas.items():
        yield f"saga {name}: {_format_saga(saga)}"
    for tenant, error in snapshot.saga_errors.items():
        subject = "sagas" if tenant is None else f"sagas of tenant {tenant}"
        yield f"{subject}: not counted: {summarize_error(error)}"

    for finding in snapshot.findings:
        yield ""
        yield visible(f"{finding.severity}: {finding}")

    if snapshot.migration is not None:
        yield ""
        yield from map(visible, snapshot.migration.lines())


def _format_saga(saga: SagaStatus) -> str:
    if saga.oldest_id is None:
        return "0 open"

    age = format_age(saga.oldest_seconds or 0)
    tenant = "" if saga.oldest_tenant is None else f", tenant {saga.oldest_tenant}"
    return f"{saga.open:,} open, the oldest for {age} (id {visible(saga.oldest_id)}{tenant})"


def _format_assignments(groups: Sequence[GroupStatus]) -> list[str]:
    """Return an empty line and the partitions of each consumer, or nothing if no partition is assigned."""
    lines = [
        f"{group.topic}/{group.group}: {member.name} has partitions {' '.join(map(str, member.shares))}"
        for group in groups
        for member in group.members
        if member.shares
    ]
    return ["", *lines] if lines else []


def _format_pauses(paused: Mapping[str, Paused] | None) -> Iterator[str]:
    if paused is None:
        yield "groups may be paused: cannot read the pauses from the database"
    for group, pause in (paused or {}).items():
        yield f"group {group}: paused by {pause.by} since {pause.since:%Y-%m-%d %H:%M:%S} UTC"


def _group_row(group: GroupStatus) -> tuple[str, ...]:
    def cell(name: str, value: object, missing: str = "?") -> str:
        if name in group.estimates:
            return "?" if value is None else f"~{value}"
        return missing if value is None else str(value)

    return (
        group.topic,
        group.group,
        cell("unfinished", None if known_lag(group) is None else f"{group.unfinished:,}"),
        cell("oldest_seconds", None if group.oldest_seconds is None else format_age(group.oldest_seconds), "-"),
        cell("retrying", f"{group.retrying:,}"),
        cell("dead_letters", None if group.dead_letters is None else f"{group.dead_letters:,}"),
        cell("members", len(group.members)),
    )


def _format_outbox(outbox: OutboxStatus) -> str:
    age = "" if outbox.oldest_seconds is None else f", the oldest for {format_age(outbox.oldest_seconds)}"
    retrying = f", {outbox.retrying:,} of them rejected before" if outbox.retrying else ""
    return f"{outbox.waiting:,} pending{age}{retrying}; {outbox.parked:,} parked"
