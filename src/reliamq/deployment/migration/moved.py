"""Tells a process how to follow a topic that is on a broker which its settings lack."""

from __future__ import annotations

from reliamq.deployment.registry.entries import Role, Route
from reliamq.deployment.registry.snapshot import Snapshot
from reliamq.settings import masked

__all__ = ["describe_moved", "describe_settings"]


def describe_moved(topic: str, route: Route, url: str, snapshot: Snapshot | None) -> str:
    """Return the error for a topic whose route is closed on the broker with this URL and snapshot."""
    return (
        f"topic '{topic}' is published on {route.successor_url} because of a broker migration, and this process does "
        f"not use that broker; set {describe_settings(route, url, snapshot)}"
    )


def describe_settings(route: Route, url: str, snapshot: Snapshot | None) -> str:
    """Return the settings that join the migration. With the URLs exchanged, they would reverse it."""
    entries = () if snapshot is None else sorted(snapshot.registrations.values(), key=lambda entry: entry.written_at)
    roles = [entry.value.role for entry in entries if entry.value.role != Role.ONLY]
    is_arriving = bool(roles) and roles[-1] == Role.TARGET

    broker, previous = (url, route.successor_url) if is_arriving else (route.successor_url, url)
    return f'`broker = "{masked(broker)}"` and `previous_broker = "{masked(previous)}"`'
