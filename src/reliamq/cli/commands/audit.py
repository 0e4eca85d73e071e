"""`reliamq audit`: checks the live configuration of the broker and the database."""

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
from reliamq.cli.output.terminal import escape_controls, fail
from reliamq.cli.runner import run_async
from reliamq.cli.target import APP_METAVAR, configured_target
from reliamq.operations.audit import audit_all, audit_databases
from reliamq.operations.production.processes import audit_processes
from reliamq.parts._acceptance import apply_acceptance, find_unused_names
from reliamq.parts._finding_codes import Code, tag_of, worst_first
from reliamq.settings.model import load_command_settings
from reliamq.spi import Finding, Severity

__all__ = ["audit"]

COLORS = {
    Severity.LOSES: "red",
    Severity.RISKS: "yellow",
    Severity.UNSEEN: "magenta",
    Severity.NOTE: "blue",
    Severity.ACCEPTED: "cyan",
}
NOT_CHECKED = "not checked: backups, alerts, firewalls, the process supervisor, and the number of relays"


def audit(
    target: Annotated[
        str | None,
        typer.Argument(
            metavar=APP_METAVAR,
            help="The application whose topics are audited too. "
            "Default: the setting 'app', unless --broker or --database is given.",
        ),
    ] = None,
    broker: Annotated[str | None, typer.Option(help="Audit this broker instead of the configured one.")] = None,
    database: Annotated[str | None, typer.Option(help="Audit this database instead of the configured one.")] = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON list.")] = False,
) -> None:
    """Report the live broker and database settings that can lose messages. Nothing is created or changed.

    With the production profile, also check replication, TLS, secrets in files, tables, workers, relays and services.

    To accept a finding, add its name to the setting accepted_findings.

    Exit code 1: a setting can lose messages, and is not accepted.
    """
    if target is not None and (broker or database):
        fail("give either MODULE:APP or --broker and --database, not both")
    if target is None and broker is None and database is None:
        target = configured_target()

    loaded = None if target is None else load_app(target)
    findings = run_async(lambda: _run_audit(loaded, broker, database))

    if as_json:
        typer.echo(json.dumps([{name: str(value) for name, value in asdict(finding).items()} for finding in findings]))
    elif findings:
        typer.echo("\n\n".join("\n".join(_format_finding(finding)) for finding in worst_first(findings)))
    else:
        typer.echo("nothing found: every value that was read is safe")

    if _is_production(loaded) and not as_json:
        typer.echo(f"\n{NOT_CHECKED}")
    raise typer.Exit(1 if any(finding.severity is Severity.LOSES for finding in findings) else 0)


def _is_production(app: Reliamq | None) -> bool:
    return app is not None and app.settings.profile == "production"


def _format_finding(finding: Finding) -> Iterator[str]:
    yield typer.style(f"{finding.severity}:", fg=COLORS[finding.severity], bold=True)

    problem = escape_controls(f"{finding.summary} {finding.why} ")
    yield fill(problem, min(get_terminal_size().columns, 100), break_long_words=False, break_on_hyphens=False)
    yield from escape_controls(finding.fix).split("; ")  # not wrapped, so that commands can be copied
    if finding.name:
        yield f"name: {finding.name}"


async def _run_audit(loaded: Reliamq | None, broker: str | None, database: str | None) -> Sequence[Finding]:
    overrides = {name: value for name, value in (("broker", broker), ("database", database)) if value is not None}
    app = loaded or Reliamq(load_command_settings(**overrides))
    if broker is not None:  # audit only this broker, not those in the `brokers` setting
        # Findings were accepted for the configured broker, and their names do not include its address
        app.settings = app.settings.model_copy(update={"brokers": {}, "previous_broker": None, "accepted_findings": ()})

    database_only = loaded is None and not app.settings.broker_urls and database is not None
    findings = await (audit_databases(app) if database_only else audit_all(app))
    if _is_production(loaded):
        findings = [*findings, *await audit_processes(app)]

    findings = apply_acceptance(findings, app.settings.accepted_findings)
    if loaded is not None:  # without the application, the findings of its topics are missing
        findings += find_unused_names(findings, app.settings.accepted_findings)

    # Servers that are named on the command line belong to no application, whose recovery could be judged
    omitted = (Code.RECOVERY, Code.SERVICE_STARTING) if overrides else ()
    return [finding for finding in findings if tag_of(finding).code not in omitted]
