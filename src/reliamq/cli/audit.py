"""`reliamq audit`: checks the live settings of broker and database."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from dataclasses import asdict
from shutil import get_terminal_size
from textwrap import fill
from typing import Annotated

import typer

from reliamq.app import Reliamq
from reliamq.cli.application import load_app
from reliamq.cli.serving import run_async
from reliamq.cli.terminal import plain, refuse
from reliamq.operations.audit import audit_all, audit_databases
from reliamq.settings import load_settings
from reliamq.spi import Finding, Severity

__all__ = ["audit"]

COLOURS = {Severity.LOSES: "red", Severity.RISKS: "yellow", Severity.UNSEEN: "magenta", Severity.NOTE: "blue"}


def audit(
    target: Annotated[
        str | None, typer.Argument(metavar="[MODULE:APP]", help="The application, for its topics.")
    ] = None,
    broker: Annotated[str | None, typer.Option(help="Audit this broker instead of the configured one.")] = None,
    database: Annotated[str | None, typer.Option(help="Audit this database instead of the configured one.")] = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON list.")] = False,
) -> None:
    """Say which live settings of broker and database can lose messages.  Create nothing.  Exit code 1 if any can."""
    if target is not None and (broker or database):
        refuse("give either MODULE:APP or --broker and --database, not both")
    loaded = None if target is None else load_app(target)
    findings = run_async(lambda: _findings(loaded, broker, database))
    if as_json:
        typer.echo(json.dumps([{name: str(value) for name, value in asdict(one).items()} for one in findings]))
    elif findings:
        worst_first = sorted(findings, key=lambda one: list(Severity).index(one.severity))
        typer.echo("\n\n".join("\n".join(_paragraph(finding)) for finding in worst_first))
    else:
        typer.echo("nothing found: every value that was read is safe")
    raise typer.Exit(1 if any(one.severity is Severity.LOSES for one in findings) else 0)


def _paragraph(finding: Finding) -> Iterator[str]:
    yield typer.style(f"{finding.severity}:", fg=COLOURS[finding.severity], bold=True)
    fault = plain(str(finding).removesuffix(finding.fix))
    yield fill(fault, min(get_terminal_size().columns, 100), break_long_words=False, break_on_hyphens=False)
    yield from plain(finding.fix).split("; ")  # not wrapped, so that people can copy a command in it


async def _findings(loaded: Reliamq | None, broker: str | None, database: str | None) -> Sequence[Finding]:
    given = {name: value for name, value in (("broker", broker), ("database", database)) if value is not None}
    app = loaded or Reliamq(load_settings(**given))
    if broker is not None:  # this broker alone, without those in the setting `brokers`
        app.settings = app.settings.model_copy(update={"brokers": {}})
    database_alone = loaded is None and not app.settings.broker_urls and database is not None
    return await (audit_databases(app) if database_alone else audit_all(app))
