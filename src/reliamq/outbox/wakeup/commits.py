"""Decides whom a commit wakes: the relays of this process if there are any, and otherwise those of other processes."""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache
from typing import Any

from sqlalchemy import URL

from reliamq.outbox.target import Target, settings_of
from reliamq.outbox.wakeup.channel import is_turned_off, locate
from reliamq.outbox.wakeup.local import wake_local_relays
from reliamq.outbox.wakeup.sender import sender_for, senders_of
from reliamq.settings import TableSettings
from reliamq.topics import Topic
from reliamq.topics.namespaces import SINGLE_NAMESPACE

__all__ = ["Destination", "destination_of", "wake_relays"]

FIRST_GUESS_SECONDS = 0.002
SECOND_GUESS_SECONDS = 0.012
"""How long after an INSERT a commit that reliamq cannot see is assumed to have happened."""


@dataclass(frozen=True, eq=False)
class Destination:
    """The relays of one outbox.

    Attributes:
        tables: The prefix and schema of the outbox.
        location: Which tenant's outbox it is, or empty.
        url: The database through which other processes are notified, or None if they are not.
        is_required: Whether `relay.listen` is true.
    """

    tables: TableSettings
    location: str
    url: str | None
    is_required: bool

    def wake(self) -> None:
        """Wake the relays after a commit. This is thread-safe, does no I/O, and does not fail."""
        if not wake_local_relays(self.tables, self.location) and self.url is not None:
            sender_for(self.url, self.tables, self.is_required).notify(self.location)

    def expect_commit(self) -> None:
        """Wake the relays shortly, because the user's code will commit on a connection of its own."""
        if self.url is not None:
            sender = sender_for(self.url, self.tables, self.is_required)
            sender.notify(self.location, delay=FIRST_GUESS_SECONDS, repeat_after=SECOND_GUESS_SECONDS)


def destination_of(
    topic: Topic[Any], target: Target, dialect: str, url: URL | None = None, schema: str | None = None
) -> Destination:
    """Return the relays for a topic's messages.

    Args:
        topic: The topic.
        target: Its outbox.
        dialect: The name of the database that the transaction writes to.
        url: The URL of that database, if it is known. With `schema`, it identifies a tenant.
        schema: The schema of the tenant, if it has one.
    """
    settings = settings_of(topic)
    location = "" if url is None or topic.namespaces is SINGLE_NAMESPACE else locate(url, schema)
    notifies = dialect == "postgresql" and not is_turned_off(settings.relay)
    return _destination(target, location, settings.database if notifies else None, settings.relay.listen)


@lru_cache(maxsize=10_000)
def _destination(target: Target, location: str, url: str | None, is_required: bool) -> Destination:
    is_postgresql = (url or "").startswith("postgres")
    return Destination(target.tables.settings, location, url if is_postgresql else None, is_required)


def wake_relays(tables: TableSettings | None = None) -> None:
    """Make the relays poll for new messages immediately. This is thread-safe, and does not block.

    It wakes the relays of this process or, if there are none and the database is PostgreSQL, those of other processes.
    Commits of SQLAlchemy sessions, of Django and of reliamq's native connections do this automatically. Call it
    yourself after a commit on a connection of your own. A relay that is backing off after a broker or database failure
    finishes its backoff first.

    Args:
        tables: Wake only the relays of the outbox with this prefix and schema. By default, wake all relays.
    """
    if not wake_local_relays(tables):
        for sender in senders_of(tables):
            sender.notify()
