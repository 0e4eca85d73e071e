"""Explains what a lookup could not search, and which setting or command would change that."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from reliamq.history.lookup.dashboard import Search
from reliamq.history.storage.sources import RemoteSource, Source
from reliamq.runtime.text import describe_duration
from reliamq.settings import Settings

__all__ = ["describe_limits", "describe_search", "name_of"]

MAX_NAMES = 3


def name_of(source: Source | RemoteSource) -> str:
    """Return how notes refer to a database."""
    service = "this application" if source.service is None else f"service '{source.service}'"
    return service if source.tenant is None else f"tenant '{source.tenant}' of {service}"


def describe_limits(settings: Settings, searches: Sequence[Search]) -> Iterator[str]:
    """Yield what may be missing from any result."""
    if not settings.outbox.keep and any(search.source.service is None for search in searches):
        yield 'this application does not retain sent messages; set outbox.keep, for example to "3d", to find them'

    if without_outbox := [search for search in searches if not search.has_outbox]:
        yield (
            f"there is no outbox table in {_names_of(without_outbox)}; check the database, prefix and schema in the "
            "settings, or start the service once"
        )
    if unindexed := [search for search in searches if search.unindexed]:
        tables = sorted({table for search in unindexed for table in search.unindexed})
        yield (
            f"indexes are missing on {' and '.join(tables)} in {_names_of(unindexed)}, so lookups read every row; "
            "run 'reliamq outbox create-indexes' there"
        )
    if forbidden := [search for search in searches if search.forbidden]:
        tables = sorted({table for search in forbidden for table in search.forbidden})
        yield f"{', '.join(tables)} of {_names_of(forbidden)} cannot be read; grant SELECT to the database user"


def describe_search(settings: Settings, searches: Sequence[Search], has_dead_letters: bool) -> Iterator[str]:
    """Yield where a lookup without a result has searched, and how to make it search more."""
    places = [f"the outbox and the inbox (by id only) of {_names_of(searches)}"] if searches else []
    if has_dead_letters:
        places.append("the dead-letter queue")
    if places:
        yield f"searched {', and '.join(places)}; ids and keys must match exactly"

    if settings.outbox.keep:
        duration = describe_duration(settings.outbox.keep)
        yield f"sent messages are retained for {duration} (outbox.keep); older ones are not found by key"
    if not settings.history.keep:
        yield "set history.keep to also find failed attempts, and the messages of repeatable handlers"
    if not settings.services:
        yield "if another service has published the message, add it to the setting 'services'"


def _names_of(searches: Sequence[Search]) -> str:
    names = [name_of(search.source) for search in searches[:MAX_NAMES]]
    if len(searches) > MAX_NAMES:
        names.append(f"{len(searches) - MAX_NAMES} more")
    return " and ".join(names)
