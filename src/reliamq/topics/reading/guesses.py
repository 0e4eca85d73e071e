"""Reports valid messages whose model may still get a wrong value, because pydantic has to guess.

They are not refused, because the guess is often right: for a recent Unix time, or for a field that was really added.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from functools import cached_property
from typing import Any

from reliamq.topics.json.exact import ExactFloat
from reliamq.topics.models.classes import core_schema_of, is_struct
from reliamq.topics.models.round_trip import schema_nodes
from reliamq.topics.models.schema_lookup import TIME_TYPES, Member, Position

__all__ = ["GuessCheck"]

logger = logging.getLogger("reliamq")
FIRST_MESSAGES = 100
INTERVAL = 1000
MAX_ITEMS = 10
NO_UNIT = (
    "receives a number without a unit, which pydantic reads as seconds, or as milliseconds if it is a large "
    "timestamp; convert it in a validator with mode='before', or declare its logicalType if the topic uses Avro"
)
NO_UNIT_IN_STRUCT = "receives a number without a unit, which msgspec reads as seconds; convert it in an upcast"
MAYBE_RENAMED = (
    "gets its default, while the message has a field that the model ignores; "
    "if the field was renamed, add an upcast or a validation alias"
)
AMBIGUOUS = "receives an object whose fields fit several classes equally well; give the union a discriminator"
Path = tuple[str, ...]


class GuessCheck:
    """Samples the messages of one model, and logs one warning for each affected field.

    Args:
        topic: The topic's name.
        model: The model class.
        has_all_fields: Whether publishers write every field of their model, and have checked its unions.

    Attributes:
        countdown: The caller decrements it for each valid message, and calls `check` when it reaches zero.
    """

    def __init__(self, topic: str, model: type, *, has_all_fields: bool) -> None:
        self.countdown = 1
        self._topic = topic
        self._model = model
        self._has_all_fields = has_all_fields
        self._checks = 0
        self._reported: set[tuple[Path, str]] = set()

    def check(self, document: object) -> None:
        self._checks += 1
        self.countdown = 1 if self._checks < FIRST_MESSAGES else INTERVAL

        for path, problem in self._find(document, Position.of(self._model), ()):
            if (path, problem) not in self._reported:
                self._reported.add((path, problem))
                field = ".".join(path)
                logger.warning("topic '%s': field '%s' of %s %s", self._topic, field, self._model.__name__, problem)

    @cached_property
    def _guessing_types(self) -> frozenset[str]:
        types = TIME_TYPES
        for node in schema_nodes(core_schema_of(self._model)):
            if node.get("val_temporal_unit") in ("seconds", "milliseconds"):
                types -= {"datetime", "date"}
            if self._has_all_fields and node.get("ser_json_timedelta") == "float":
                types -= {"timedelta"}
        return types

    def _find(self, value: object, position: Position, path: Path) -> Iterator[tuple[Path, str]]:
        if position.is_preprocessed or not position.types:
            return

        if isinstance(value, dict):
            yield from self._find_in_object(value, position, path)
        elif isinstance(value, list):
            for index, item in enumerate(value[:MAX_ITEMS]):
                yield from self._find(item, position.child(index, len(value)), (*path, "*"))
        elif (
            type(value) in (int, float, ExactFloat)  # Avro's numbers with a unit have another class
            and position.types.isdisjoint(("int", "float"))
            and position.types & self._guessing_types
        ):
            yield path, NO_UNIT_IN_STRUCT if is_struct(self._model) else NO_UNIT

    def _find_in_object(self, fields: dict[str, Any], position: Position, path: Path) -> Iterator[tuple[Path, str]]:
        members = [member for member in position.members if member.allows_literals(fields)]
        if len(members) == 1 and "dict" not in position.types:
            position = members[0].position
        elif not (self._has_all_fields or position.is_discriminated) and _is_ambiguous(fields, members):
            yield path, AMBIGUOUS

        declared = {name for names in position.field_names for name in names}
        others = [name for name in fields if name not in declared and name not in position.computed_names]
        for name in fields.keys() & declared:
            yield from self._find(fields[name], position.child(name), (*path, name))
        for name in others[:MAX_ITEMS]:  # the keys of a map are data, which must not be logged
            yield from self._find(fields[name], position.child(name), (*path, "*"))

        if self._has_all_fields and others and len(members) == 1 and "dict" not in position.types:
            missing = [names[0] for names in position.field_names if fields.keys().isdisjoint(names)]
            yield from (((*path, name), MAYBE_RENAMED) for name in missing)


def _is_ambiguous(fields: dict[str, Any], members: list[Member]) -> bool:
    if getattr(fields, "branch", None):  # Avro names the class
        return False

    counts = [member.count_fields(fields) for member in members if member.position.has_required_fields(fields)]
    return counts.count(max(counts, default=0)) > 1
