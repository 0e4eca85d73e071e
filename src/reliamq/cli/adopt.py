"""`reliamq adopt`: lets reliamq remove finished messages from a topic that it did not create."""

from __future__ import annotations

from typing import Annotated, Protocol, runtime_checkable

import typer

from reliamq.brokers import backend_of
from reliamq.cli.application import check_topic, load_shared_app
from reliamq.cli.arguments import Target
from reliamq.cli.serving import run_async
from reliamq.cli.terminal import refuse

__all__ = ["Adopting", "adopt"]


@runtime_checkable
class Adopting(Protocol):
    """The storage of a backend has `adopt` if it can remove messages from topics that reliamq did not create."""

    async def adopt(self, topic: str) -> None:
        """From now on remove finished messages from a topic that reliamq did not create.

        A message is kept until the consumer groups of all programs have read it.
        Raises ConfigurationError if there is no such topic, and BrokerUnavailable.  Cancelled: the removal may begin.
        """
        ...


def adopt(target: Target, topic: Annotated[str, typer.Argument(help="Name of the topic.")]) -> None:
    """Let reliamq remove finished messages from a topic that it did not create.

    Without this command it removes nothing there, because other programs may need the messages.  A message is kept
    until the consumer groups of all programs have read it.
    """
    app = load_shared_app(target)
    check_topic(app, topic)
    if app.topics[topic].foreign is not None:
        refuse(f"topic '{topic}' is declared as foreign, so reliamq removes nothing from it; leave out foreign= first")

    async def work() -> None:
        backend = backend_of(app.backend, topic)
        async with backend.storage() as storage:
            if not isinstance(storage, Adopting):
                refuse(f"on {backend.name} every topic is reliamq's own; there is nothing to adopt")
            await storage.adopt(topic)

    run_async(work)
    typer.echo(f"reliamq now removes from '{topic}' what every consumer group has finished, once it is old enough")
