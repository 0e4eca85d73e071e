"""Finds a field of a parsed body under the other names that its model or its Avro schema gives it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from reliamq.topics.models.schema_lookup import Position

__all__ = ["AliasedFields", "find_aliased"]


class AliasedFields(dict[str, Any]):
    """Fields under the names that their writer used.

    Attributes:
        aliases: The writer's name for each name in the reader's schema.
    """

    aliases: Mapping[str, str] = {}


def find_aliased(document: Any, path: Sequence[str], position: Position) -> object:
    """Return the value at a path, or None. Defaults never apply, because all messages would then have the same id."""
    for step in path:
        if not isinstance(document, dict):
            return None

        aliases = document.aliases if isinstance(document, AliasedFields) else {}
        names = [step, *(name for names in position.field_names if step in names for name in names)]
        names += [name for name, attribute in position.attributes.items() if attribute == step]
        names += [aliases[name] for name in names if name in aliases]
        document = next((document[name] for name in names if name in document), None)
        position = position.child(next((name for name in names if name in position.attributes), step))
    return None if isinstance(document, dict | list) else document  # an `AliasPath` starts with a container
