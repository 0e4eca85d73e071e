"""The specification's rules for which part of a reader's schema reads a part of a writer's."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from reliamq.serializers.avro.schemas import NAMED_KINDS, kind_of

__all__ = ["best_matches", "full_names", "match_fields", "unqualified"]

PROMOTIONS = {
    "int": ("long", "double", "float"),
    "long": ("double", "float"),
    "float": ("double",),
    "string": ("bytes",),
    "bytes": ("string",),
    "record": ("error",),
    "error": ("record",),
}


def unqualified(name: str) -> str:
    return name.rpartition(".")[2]


def full_names(schema: Any) -> list[str]:
    """Return the full name of a named type, and then its aliases."""
    namespace, dot, _ = schema["name"].rpartition(".")
    aliases = schema.get("aliases")
    names = map(str, aliases) if isinstance(aliases, list) else ()
    return [schema["name"], *(name.lstrip(".") if "." in name else f"{namespace}{dot}{name}" for name in names)]


def best_matches(writer: Any, readers: Sequence[Any]) -> list[Any]:
    """Return the schemas that match the writer's most closely. None of the arguments is a union or a reference.

    The first match is not always the right one: `double` matches a `long`, and `a.Event` matches `b.Event`.
    """
    distances = [_distance(writer, reader) for reader in readers]
    least = min((distance for distance in distances if distance is not None), default=0)
    return [reader for reader, distance in zip(readers, distances, strict=True) if distance == least]


def _distance(writer: Any, reader: Any) -> int | None:
    kind = kind_of(writer)
    kinds = (kind, *PROMOTIONS.get(kind, ()))
    if kind_of(reader) not in kinds or (kind == "fixed" and writer["size"] != reader["size"]):
        return None
    if kind not in NAMED_KINDS:
        return kinds.index(kind_of(reader))

    name, *aliases = full_names(reader)
    short = unqualified(writer["name"])
    rules = (
        writer["name"] == name,
        writer["name"] in aliases,
        short == unqualified(name),
        bool(aliases) and short in reader["aliases"],
    )
    return rules.index(True) if any(rules) else None


def match_fields(writer: Any, reader: Any) -> dict[str, Any]:
    """Return the reader's fields by the name that each has in the writer's record. A name outranks an alias."""
    written = {field["name"] for field in writer["fields"]}
    matches = {field["name"]: field for field in reader["fields"] if field["name"] in written}

    for field in reader["fields"]:
        if field["name"] not in written:
            aliases = [alias for alias in field.get("aliases", ()) if alias in written and alias not in matches]
            if aliases:
                matches[aliases[0]] = field
    return matches
