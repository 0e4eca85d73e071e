"""`reliamq repartition`: raises the number of partitions of a topic while it is in use."""

from __future__ import annotations

from typing import Annotated

import typer

from reliamq.brokers import brokers_of
from reliamq.cli.application import check_topic, load_app_to_change
from reliamq.cli.arguments import Target, Yes
from reliamq.cli.output.terminal import confirm, fail, print_notice
from reliamq.cli.runner import run_async
from reliamq.deployment.migration.repartition import check_repartition, resize_topic

__all__ = ["repartition"]

TIMEOUT_SECONDS = 240.0


def repartition(
    target: Target,
    topic: Annotated[str, typer.Argument(metavar="TOPIC", help="Name of the topic.")],
    partitions: Annotated[
        int | None, typer.Option(min=1, help="The new number. Default: the topic's option partitions=.")
    ] = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Check and show the change, without making it.")] = False,
    yes: Yes = False,
) -> None:
    """Raise the number of partitions of a topic, while its publishers and workers keep running.

    New messages wait for a few seconds until every group has finished the earlier ones, so each key keeps its order.
    The number cannot be lowered again. Exit code 1: a group did not catch up, and nothing was changed.
    """
    app = load_app_to_change(target)
    check_topic(app, topic)
    if app.topics[topic].foreign is not None:
        fail(f"topic '{topic}' is external, so its partitions belong to another system")

    count = partitions or app.topics[topic].partitions
    if count is None:
        fail(f"topic '{topic}' has no option partitions=; add it, or pass --partitions")

    backend = brokers_of(app.backend).backend_for(topic)
    present = run_async(lambda: check_repartition(backend, topic, count))
    if dry_run:
        change = f"would go from {present} to {count}" if present < count else f"already has {count}"
        typer.echo(f"topic '{topic}' {change} partitions")
        return

    if present < count:
        question = f"Raise topic '{topic}' from {present} to {count} partitions? This cannot be undone."
        confirm(question, yes, interactive_only=True)

    if not run_async(lambda: resize_topic(backend, topic, count, TIMEOUT_SECONDS, print_notice)):
        fail(f"topic '{topic}' still has {present} partitions, because its groups did not catch up; try again later", 1)
    typer.echo(f"topic '{topic}' has {count} partitions")
