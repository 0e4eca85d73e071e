"""`reliamq declare`: creates what an application needs, as a step of a deployment pipeline."""

from __future__ import annotations

import json
from dataclasses import asdict
from typing import Annotated

import typer

from reliamq.cli.application import load_shared_app
from reliamq.cli.arguments import Json, Target
from reliamq.cli.output.terminal import fail, print_notice, print_text
from reliamq.cli.runner import run_async
from reliamq.runtime.progress import reporting_progress

__all__ = ["declare"]

EXIT_NOT_DURABLE = 1


def declare(
    target: Target,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Show what would be created, and change nothing.")] = False,
    as_json: Json = False,
) -> None:
    """Create the missing topics, consumer groups and tables, as a start of the application does, and audit the broker.

    Exit code 1: the broker is less durable than required, so the application would not start. Exit code 2: a server is
    unreachable, or a permission or a migration is missing.
    """
    from reliamq.operations.declaration import Declaration, declare_all, find_missing  # it loads SQLAlchemy

    app = load_shared_app(target)

    async def run() -> Declaration:
        if dry_run:
            return await find_missing(app)
        async with reporting_progress("declaring the topics, groups and tables", print_notice):
            return await declare_all(app)

    result = run_async(run)

    if as_json:
        resources = [asdict(resource) for resource in result.resources]
        findings = [{name: str(value) for name, value in asdict(finding).items()} for finding in result.findings]
        fields = {"dry_run": dry_run, "created": resources, "findings": findings, "durable": result.is_durable}
        typer.echo(json.dumps(fields))
    else:
        lines = [f"{'would create' if dry_run else 'created'} {resource}" for resource in result.resources]
        lines = lines or ["nothing to create" if dry_run else "nothing was created"]
        lines += [f"{finding.severity}: {finding}" for finding in result.findings]
        print_text("\n".join(lines))

    if not result.is_durable:
        fail("the broker is less durable than required, so the application would not start", EXIT_NOT_DURABLE)
