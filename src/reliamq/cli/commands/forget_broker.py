"""`reliamq forget-broker`: gives up what is left on a broker that the application no longer uses."""

from __future__ import annotations

from typing import Annotated

import typer

from reliamq.app import Internals, Reliamq
from reliamq.brokers import brokers_of
from reliamq.cli.application import load_app_to_change
from reliamq.cli.arguments import Target, Yes
from reliamq.cli.output.terminal import confirm, escape_controls, fail
from reliamq.cli.runner import run_async
from reliamq.deployment.migration.forgetting import reclaim_topics
from reliamq.deployment.state import forget_former_brokers

__all__ = ["forget_broker"]


def forget_broker(
    target: Target,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only show which brokers would be forgotten.")] = False,
    yes: Yes = False,
) -> None:
    """Give up the brokers that the application has left without draining them, because they are gone for good.

    Their messages, retries and dead letters are no longer reported. Topics that had moved to such a broker are
    published to the configured one again. If the broker still exists, set previous_broker to it instead.
    """
    app = load_app_to_change(target)
    if app.settings.previous_broker is not None:
        fail("previous_broker is set; remove it first if that broker is gone for good")

    lines = run_async(lambda: _forget(app, dry_run=True))
    typer.echo(escape_controls("\n".join(lines)) or "there is no former broker to forget")
    if dry_run or not lines:
        return

    confirm("Give up every message that is left there?", yes)
    run_async(lambda: _forget(app, dry_run=False))
    typer.echo("forgotten; 'reliamq reconcile --repair --since all' resends the lost messages that the outbox has kept")


async def _forget(app: Reliamq, *, dry_run: bool) -> list[str]:
    """Forget the former brokers, and return a line for each finding."""
    lines = [
        f"{url} may have unfinished messages"
        for url in await forget_former_brokers(Internals(app).context, dry_run=dry_run)
    ]

    for backend, specs in brokers_of(app.backend).split(app.specs()).values():
        moved = await reclaim_topics(backend, [spec.name for spec in specs], dry_run=dry_run)
        lines += [
            f"topic '{topic}' is published on {url}, and returns to {backend.url}" for topic, url in moved.items()
        ]
    return lines
