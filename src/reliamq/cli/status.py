"""Defines `reliamq status`, which shows the backlog of each group and of the outbox."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import asdict
from datetime import UTC, datetime, timedelta
from typing import Annotated

import anyio
import typer
from pydantic import TypeAdapter

from reliamq.app import Paused, Reliamq, Status
from reliamq.cli.application import load_shared_app
from reliamq.cli.arguments import Json, Target
from reliamq.cli.serving import run_async
from reliamq.cli.terminal import plain, refuse, say
from reliamq.monitoring.status import asking_all
from reliamq.runtime.errors import summarize_error
from reliamq.settings.durations import Duration
from reliamq.spi import GroupStatus, OutboxStatus

__all__ = ["status"]

WATCH_SECONDS = 2.0
UNATTENDED_SECONDS = 5.0
NO_RELAY = (
    "outbox: no relay is running, or the relays are behind or cannot reach the broker; "
    "'reliamq relay MODULE:APP' starts one"
)
COLUMNS = ("topic", "group", "unfinished", "oldest", "retrying", "dead", "members")
NAMES = 2  # this many columns at the left hold names; the other columns hold numbers


def status(
    target: Target,
    watch: Annotated[bool, typer.Option("--watch", help="Ask again every two seconds, until Ctrl-C.")] = False,
    as_json: Json = False,
    max_age: Annotated[
        str | None, typer.Option(metavar="TIME", help="Exit code 1 if a message has waited longer, such as 5m.")
    ] = None,
) -> None:
    """Show what each group has not finished, how old it is and who works on it, and what waits in the outbox.

    A number with ~ is an estimate, and ? is unknown.  This changes nothing.
    """
    limit, app = None if max_age is None else _seconds(max_age), load_shared_app(target)

    def show(found: Status) -> bool:
        typer.echo(json.dumps(_for_json(found)) if as_json else plain("\n".join(_lines(found))))
        too_old = [] if limit is None else list(_too_old(found, limit))
        for line in too_old:
            say(line)
        return bool(too_old)

    if watch:
        run_async(lambda: _watch(app, show, clears=sys.stdout.isatty() and not as_json))
    raise typer.Exit(1 if show(run_async(app.status)) else 0)


async def _watch(app: Reliamq, show: Callable[[Status], object], *, clears: bool) -> None:
    """Show the status repeatedly, and continue after an outage.  clears: whether to clear the screen each time."""
    from reliamq.cli.failures import what_passes

    while True:
        try:
            async with asking_all(app.backend, app.specs(), app.settings, app.tenants) as ask:
                while found := await ask():
                    if clears:
                        typer.echo("\x1b[H\x1b[2J", nl=False)
                    show(found)
                    await anyio.sleep(WATCH_SECONDS)
        except Exception as error:
            if isinstance(error, BrokenPipeError) or (why := what_passes(error)) is None:
                raise
            say(f"{why}; trying again")
            await anyio.sleep(WATCH_SECONDS)


def _seconds(text: str) -> float:
    seconds = -1.0
    with suppress(ValueError):
        seconds = TypeAdapter[timedelta](Duration).validate_python(text).total_seconds()
    if seconds < 0:
        refuse(f"--max-age {text}: must be a length of time, such as 90s, 5m or 2h")
    return seconds


def _too_old(found: Status, limit: float) -> Iterator[str]:
    """Yield a sentence for each group or outbox that has, or may have, a message older than `limit` seconds."""
    for one in found.groups or ():
        where = f"topic '{one.topic}', group '{one.group}'"
        if (one.oldest_seconds or 0) > limit:
            yield f"{where}: the oldest message has waited for {_age(one.oldest_seconds or 0)}"
        elif "oldest_seconds" in one.estimates:
            yield f"{where}: the broker does not tell how old some messages are, so they may be too old"
    if found.groups is None:
        yield "the backend does not tell how old messages are, so they may be too old"
    for name in found.away:
        yield f"broker '{name}' does not tell how old messages are, so they may be too old"
    of_tenants = [(f"the outbox of tenant '{name}'", rows) for name, rows in (found.tenants or {}).items()]
    for whose, rows in [("the outbox", found.outbox)] if found.tenants is None else of_tenants:
        if isinstance(rows, Exception):
            yield f"{whose}: its database does not answer, so its rows may be too old"
        elif rows is not None and (age := rows.oldest_seconds or 0) > limit:
            yield f"{whose}: the oldest row has waited for {_age(age)}"


def _for_json(found: Status) -> dict[str, object]:
    groups = [{**asdict(one), "estimates": sorted(one.estimates)} for one in found.groups or ()]
    tenants = {name: _rows_for_json(rows) for name, rows in (found.tenants or {}).items()}
    return {
        "time": datetime.now(UTC).isoformat(timespec="seconds"),
        "groups": None if found.groups is None else groups,
        "undeclared": [{"topic": topic, "group": group} for topic, group in found.undeclared],
        "outbox": found.outbox and _rows_for_json(found.outbox),
        **({} if found.tenants is None else {"tenants": tenants}),
        **({"away": {name: summarize_error(error) for name, error in found.away.items()}} if found.away else {}),
        **({} if found.paused == {} else {"paused": found.paused and _pauses_for_json(found.paused)}),
    }


def _pauses_for_json(paused: Mapping[str, Paused]) -> dict[str, object]:
    return {group: {"since": one.since.isoformat(timespec="seconds"), "by": one.by} for group, one in paused.items()}


def _rows_for_json(rows: OutboxStatus | Exception) -> dict[str, object]:
    if isinstance(rows, Exception):
        return {"error": summarize_error(rows)}
    return {name: getattr(rows, name) for name in ("waiting", "oldest_seconds", "retrying", "parked")}


# --- for people -------------------------------------------------------------------------------------------------------


def _lines(found: Status) -> Iterator[str]:
    if found.groups:
        yield from _table([COLUMNS, *map(_row, found.groups)])
        members = [(one, member) for one in found.groups for member in one.members if member.shares]
        yield from [""] * bool(members)
        for one, member in members:
            yield f"{one.topic}/{one.group}: {member.name} has shares {' '.join(map(str, member.shares))}"
    elif found.groups is None:
        yield "groups: this backend does not tell what they have not finished"
    elif not found.undeclared and not found.away:
        yield "groups: the application has none"
    for name, error in found.away.items():
        yield f"broker {name}: its groups are left out: {summarize_error(error)}"
    for topic, group in found.undeclared:
        yield f"{topic}/{group}: not declared on the broker; the first start of the application does that"
    yield from _pauses(found.paused)
    if found.outbox is not None:
        yield from ("", f"outbox: {_outbox(found.outbox)}")
        if _seems_unattended(found.outbox):
            yield NO_RELAY
    for name, rows in (found.tenants or {}).items():
        if isinstance(rows, Exception):
            yield f"tenant {name}: not counted: {summarize_error(rows)}"
        elif rows.waiting or rows.parked:
            yield f"tenant {name}: {_outbox(rows)}"


def _pauses(paused: Mapping[str, Paused] | None) -> Iterator[str]:
    if paused is None:
        yield "groups may be paused: the database does not tell"
    for group, one in (paused or {}).items():
        yield f"group {group}: paused by {one.by} since {one.since:%Y-%m-%d %H:%M:%S} UTC"


def _row(one: GroupStatus) -> tuple[str, ...]:
    def cell(name: str, value: object, unknown: str = "?") -> str:
        is_estimate = name in one.estimates
        return ("?" if is_estimate else unknown) if value is None else f"{'~' * is_estimate}{value}"

    return (
        *(one.topic, one.group),
        cell("unfinished", f"{one.unfinished:,}"),
        cell("oldest_seconds", None if one.oldest_seconds is None else _age(one.oldest_seconds), "-"),
        cell("retrying", f"{one.retrying:,}"),
        cell("dead_letters", None if one.dead_letters is None else f"{one.dead_letters:,}"),
        cell("members", len(one.members)),
    )


def _table(rows: list[tuple[str, ...]]) -> Iterator[str]:
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for row in rows:
        cells = enumerate(zip(row, widths, strict=True))
        yield "  ".join(text.ljust(width) if place < NAMES else text.rjust(width) for place, (text, width) in cells)


def _outbox(rows: OutboxStatus) -> str:
    age = "" if rows.oldest_seconds is None else f", the oldest for {_age(rows.oldest_seconds)}"
    retrying = f", {rows.retrying:,} of them rejected before" if rows.retrying else ""
    return f"{rows.waiting:,} waiting{age}{retrying}; {rows.parked:,} parked"


def _seems_unattended(rows: OutboxStatus) -> bool:
    """Return whether rows are old although no relay has tried to send one. Relays do not register anywhere."""
    return not rows.retrying and (rows.oldest_seconds or 0) >= UNATTENDED_SECONDS


def _age(seconds: float) -> str:
    """Format a duration as in the settings, using the largest unit that fits at least twice: `90s`, but `2m`."""
    for unit, length in (("d", 86_400), ("h", 3_600), ("m", 60)):
        if seconds >= 2 * length:
            return f"{seconds // length:.0f}{unit}"
    return f"{seconds:.1f}s" if seconds < 10 else f"{seconds:.0f}s"
