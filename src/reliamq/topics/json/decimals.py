"""Validation of JSON in which numbers reach `Decimal` fields with all their digits.

pydantic parses a JSON number as a float, but a JSON string exactly. So the numbers that belong to `Decimal` fields are
quoted before validation. The model is still validated in JSON mode, and its other fields are unaffected.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from decimal import Context, Decimal
from typing import Any

from pydantic import BaseModel, ValidationError
from pydantic_core import from_json

from reliamq.topics.json.exact import ExactFloat, dump_exact, may_contain_floats, parse_float
from reliamq.topics.models.round_trip import schema_nodes, values_in
from reliamq.topics.models.schema_lookup import Position

__all__ = ["Validate", "with_exact_decimals"]

Validate = Callable[[bytes], BaseModel]
Path = tuple[str | int, ...]

UNAFFECTED_BY_QUOTING = frozenset({"decimal", "int", "none", "list", "set", "tuple", "dict", "model-fields"})
"""Union members that do not compete with `Decimal`, neither for a number with a fraction nor for its quoted form."""
_LENIENT = Context(traps=[])


def with_exact_decimals(validate: Validate, schema: Mapping[str, Any]) -> Validate:
    """Wrap a model's JSON validation function. A model without `Decimal` fields needs no wrapper."""
    types = [node.get("type") for node in schema_nodes(schema)]
    if "decimal" not in types:
        return validate
    return _ExactValidator(validate, Position.root(schema), has_embedded_json="json" in types).validate


@dataclass(frozen=True, slots=True)
class _Candidate:
    """A number that a float would round, and for which the schema does not tell whether it becomes a `Decimal`."""

    container: Any
    key: str | int
    number: ExactFloat
    path: Path


class _ExactValidator:
    def __init__(self, validate: Validate, root: Position, *, has_embedded_json: bool) -> None:
        self._validate = validate
        self._root = root
        self._has_embedded_json = has_embedded_json

    def validate(self, body: bytes) -> BaseModel:
        if not may_contain_floats(body) and not self._has_embedded_json:
            return self._validate(body)

        document = self._parse(body)
        if document is None:
            return self._validate(body)

        candidates: list[_Candidate] = []
        if _quote_decimals(document, 0, self._root, (), candidates):
            body = dump_exact(document[0])

        return self._validate_candidates(body, document, candidates) if candidates else self._validate(body)

    def _parse(self, body: bytes) -> list[Any] | None:
        """Return the document in a list, so that it can be replaced in place; None if it needs no changes."""
        literals: list[str] = []

        def record(literal: str) -> float:
            number = parse_float(literal)
            if isinstance(number, ExactFloat) or literal.endswith(".0"):
                literals.append(literal)
                return ExactFloat(literal)
            return number

        try:
            from_json(body)
        except ValueError:  # validation reports it
            return None

        document = json.loads(body, parse_float=record)
        return [document] if literals or self._has_embedded_json else None

    def _validate_candidates(self, body: bytes, document: list[Any], candidates: Sequence[_Candidate]) -> BaseModel:
        """Validate, and validate again with quotes around the candidates that arrived as a rounded `Decimal`."""
        first: BaseModel | None = None
        with suppress(ValidationError):  # rounding may be the cause; if not, the second validation fails too
            first = self._validate(body)

        if first is not None:
            found = set(_decimals_in(first))
            candidates = [candidate for candidate in candidates if candidate.number.rounded in found]
            if not candidates:
                return first

        for candidate in candidates:
            candidate.container[candidate.key] = candidate.number.literal
        second = self._validate(dump_exact(document[0]))

        found = set(_decimals_in(second))
        for candidate in candidates:
            if Decimal(candidate.number.literal, _LENIENT) not in found and second != first:
                field = ".".join(map(str, candidate.path)) or "(whole body)"
                raise ValueError(
                    f"field '{field}': the number would be rounded; "
                    "declare the field as a plain Decimal, or send the number as a string"
                )
        return second


def _quote_decimals(container: Any, key: str | int, position: Position, path: Path, found: list[_Candidate]) -> bool:
    """Quote the numbers in `container[key]` that belong to `Decimal` fields, and return whether there were any.

    Numbers for which the schema is inconclusive are appended to `found`.
    """
    value = container[key]
    if not position.types and not position.is_preprocessed:
        return False

    if isinstance(value, ExactFloat):
        return _quote_number(_Candidate(container, key, value, path), position, found)

    if isinstance(value, str) and "json" in position.types:
        return _quote_embedded(container, key, position.embedded, path)

    changed = False
    if isinstance(value, dict):
        for name in value:
            changed |= _quote_decimals(value, name, position.child(name), (*path, name), found)
    elif isinstance(value, list):
        for index in range(len(value)):
            changed |= _quote_decimals(value, index, position.child(index, len(value)), (*path, index), found)
    return changed


def _quote_number(candidate: _Candidate, position: Position, found: list[_Candidate]) -> bool:
    if "decimal" in position.types and position.types <= UNAFFECTED_BY_QUOTING:
        # A user's validator may expect a float, so it receives a string only if a float would be wrong.
        if position.is_preprocessed and not candidate.number.is_lossy:
            return False
        candidate.container[candidate.key] = candidate.number.literal
        return True

    if ("decimal" in position.types or not position.types) and candidate.number.is_lossy:
        found.append(candidate)
    return False


def _quote_embedded(container: Any, key: str | int, position: Position, path: Path) -> bool:
    try:
        from_json(container[key])
    except ValueError:  # validation reports it
        return False

    document = [json.loads(container[key], parse_float=ExactFloat)]
    candidates: list[_Candidate] = []
    changed = _quote_decimals(document, 0, position, path, candidates)
    for candidate in candidates:
        candidate.container[candidate.key] = candidate.number.literal

    if not changed and not candidates:
        return False
    container[key] = dump_exact(document[0]).decode()
    return True


def _decimals_in(value: object) -> Iterator[Decimal]:
    return (part for part in values_in(value) if isinstance(part, Decimal) and not part.is_nan())
