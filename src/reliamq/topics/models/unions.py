"""Detects a value that a round trip turns into another member of its union."""

from __future__ import annotations

import logging
from collections import Counter
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from functools import cached_property
from uuid import UUID

from pydantic import BaseModel

from reliamq.topics.models.round_trip import is_equal, values_in
from reliamq.topics.models.schema_lookup import Position

__all__ = ["UnionCheck"]

logger = logging.getLogger("reliamq")
SCALARS = {cls.__name__.lower(): cls for cls in (str, int, float, Decimal, UUID, date, datetime, time, timedelta)}
CHANGED = "field '%s' of %s: a %s arrives as a %s, because the body cannot tell them apart; declare only one of them"


class UnionCheck:
    """Refuses a change of class. A scalar, such as a `UUID` in `str | UUID`, keeps its text and is only logged."""

    def __init__(self, model: type[BaseModel]) -> None:
        self._model = model
        self._reported: set[str] = set()

    @cached_property
    def _unions(self) -> list[set[type]]:
        return [
            {member.cls for member in union.members}
            | {type(member) for member in union.enum_members}
            | {SCALARS[name] for name in union.types if name in SCALARS}
            | ({dict} if "dict" in union.types else set())
            for union in Position.of(self._model).unions(self._model.__pydantic_core_schema__)
        ]

    def check(self, sent: BaseModel, received: BaseModel) -> None:
        """Raise ValueError if a model, a dataclass or an enum would arrive as another."""
        if not self._unions:
            return

        for name, value in sent.__dict__.items():
            arrived = received.__dict__.get(name)
            if is_equal(value, arrived):
                continue

            surplus = Counter(map(type, values_in(arrived)))
            surplus.subtract(map(type, values_in(value)))
            for union in self._unions:
                lost = [cls for cls in union if surplus[cls] < 0]
                gained = [cls for cls in union if surplus[cls] > 0]
                if lost and gained:
                    self._report(name, lost[0], gained[0])

    def _report(self, field: str, lost: type, gained: type) -> None:
        if {lost, gained}.isdisjoint((dict, *SCALARS.values())):
            change = f"a {lost.__name__} would be read as a {gained.__name__}"
            raise ValueError(f"field '{field}' would not arrive unchanged: {change}; give the union a discriminator")

        if field not in self._reported:
            self._reported.add(field)
            logger.warning(CHANGED, field, self._model.__name__, lost.__name__, gained.__name__)
