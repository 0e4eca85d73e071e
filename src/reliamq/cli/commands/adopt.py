"""`reliamq adopt`: enables retention on a topic that reliamq did not create."""

from __future__ import annotations

from typing import Annotated, Protocol, runtime_checkable

import typer

from reliamq.brokers import brokers_of
from reliamq.cli.application import check_topic, load_app_to_change
from reliamq.cli.arguments import Target
from reliamq.cli.output.terminal import fail
from reliamq.cli.runner import run_async

__all__ = ["Adopting", "adopt"]


@runtime_checkable
class Adopting(Protocol):
    """A backend's storage that can delete consumed messages from topics that reliamq did not create."""

    async def adopt(self, topic: str) -> None:
        """Start deleting consumed messages from a topic that reliamq did not create.

        A message is retained until the consumer groups of all applications have read it. If the call is cancelled,
        the topic may have been adopted.

        Raises:
            ConfigurationError: The topic does not exist.
            BrokerUnavailable: The broker is unreachable.
        """
        ...


def adopt(target: Target, topic: Annotated[str, typer.Argument(metavar="TOPIC", help="Name of the topic.")]) -> None:
    """Let reliamq delete consumed messages from a topic that it did not create.

    By default, reliamq deletes nothing from such a topic, because external systems may need the messages. After
    adoption, a message is retained until the consumer groups of all applications have read it.
    """
    app = load_app_to_change(target)
    check_topic(app, topic)
    if app.topics[topic].foreign is not None:
        fail(f"topic '{topic}' is declared as external, so reliamq deletes nothing from it; remove external= first")

    async def adopt_topic() -> None:
        backend = brokers_of(app.backend).backend_for(topic)
        async with backend.storage() as storage:
            if not isinstance(storage, Adopting):
                fail(f"on {backend.name}, reliamq owns every topic; there is nothing to adopt")
            await storage.adopt(topic)

    run_async(adopt_topic)
    typer.echo(f"reliamq now deletes old messages from '{topic}' once every consumer group has consumed them")
