"""The progress of a broker migration, as `reliamq status` and the dashboard show it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

__all__ = ["MigrationStatus", "TopicMigration"]

STATES = {
    "unknown": "unknown",
    "waiting": "still published to the previous broker",
    "switching": "switching to the new broker",
    "draining": "published to the new broker",
    "done": "moved",
}


@dataclass(frozen=True, slots=True)
class TopicMigration:
    """The progress of one topic.

    Attributes:
        state: `waiting`, `switching`, `draining` and `done`, in this order, or `unknown` if a broker is unavailable.
        waiting_for: What keeps the topic from reaching the next state.
    """

    state: str
    waiting_for: Sequence[str] = ()


@dataclass(frozen=True, slots=True)
class MigrationStatus:
    """The progress of an application's move from `previous_broker` to `broker`.

    Attributes:
        broker: The URL of the new broker, without secrets.
        previous_broker: The URL of the previous broker, without secrets.
        topics: The progress of each topic.
        errors: The brokers that could not be read, and why.
        notes: What does not delay this application, but matters before the previous broker is shut down.
    """

    broker: str
    previous_broker: str
    topics: Mapping[str, TopicMigration]
    errors: Sequence[str] = ()
    notes: Sequence[str] = ()

    @property
    def is_complete(self) -> bool:
        """Whether `previous_broker` can be removed from this application's settings."""
        return not self.errors and all(topic.state == "done" for topic in self.topics.values())

    def lines(self) -> list[str]:
        """Return the status as text."""
        moved = sum(topic.state == "done" for topic in self.topics.values())
        lines = [f"migration from {self.previous_broker} to {self.broker}: {moved} of {len(self.topics)} topics moved"]

        for name, topic in self.topics.items():
            lines.append(f"  {name}: {STATES[topic.state]}")
            lines += [f"    waiting: {reason}" for reason in topic.waiting_for]

        lines += [f"  {line}" for line in (*self.errors, *self.notes)]
        lines.append("previous_broker can be removed" if self.is_complete else "previous_broker is still needed")
        return lines
