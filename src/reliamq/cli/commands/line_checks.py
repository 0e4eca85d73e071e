"""Finds data in a line of `reliamq publish` that the model would silently drop or misread."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import date, datetime
from difflib import get_close_matches
from functools import cache
from typing import Any

from pydantic import AliasChoices, AliasPath, BaseModel, RootModel, TypeAdapter

from reliamq.topics.json.changes import first_change
from reliamq.topics.json.exact import dump_exact, parse_float
from reliamq.topics.models.classes import field_names_of, is_model_class, is_struct
from reliamq.topics.models.schema_lookup import Position

__all__ = ["parse_line"]

Parse = Callable[[bytes], Any]
Path = tuple[str | int, ...]

NUMBER = re.compile(r"[-+]?(?P<digits>\d+)(\.\d*)?")
COMPACT_DATETIME = re.compile(r"(19|20)\d\d(0[1-9]|1[0-2])(0[1-9]|[12]\d|3[01])([01]\d|2[0-3])([0-5]\d){1,2}")
MAX_COMPACT_DATE_DIGITS = 8
"""A shorter number is a year, a compact date or a spreadsheet's day count more often than a Unix time before 1973."""


@dataclass(frozen=True, slots=True)
class _UnknownField:
    """A member of a JSON object that matches no field of the value that was built from the object."""

    container: dict[str, Any]
    name: str
    owner: type
    error: str


def parse_line(line: bytes, parse: Parse, *, allow_unknown_fields: bool) -> Any:
    """Parse a line, and check that the model contains what the line says.

    Args:
        line: One JSON document.
        parse: Builds the model from JSON.
        allow_unknown_fields: Whether to accept fields that the model ignores.

    Raises:
        ValueError: The line is invalid, repeats a field, or has an unknown field or an ambiguous date.
    """
    model = parse(line)
    if not is_model_class(type(model)):  # Protobuf's parser makes these checks itself
        return model

    document = json.loads(line, object_pairs_hook=_without_duplicates, parse_float=parse_float)
    root = Position.of(model.__class__)
    unknown = {(field.owner, field.name): field for field in _compare(document, model, (), root)}

    if not allow_unknown_fields:
        for field in unknown.values():
            if _is_ignored(field, document, model, parse):
                raise ValueError(f"{field.error} Correct the line, or pass --allow-unknown-fields to drop the field")
    return model


def _without_duplicates(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    members: dict[str, Any] = {}
    for name, value in pairs:
        if name in members and members[name] != value:
            raise ValueError(f"field '{name}' occurs twice, with different values")
        members[name] = value
    return members


def _is_ignored(field: _UnknownField, document: Any, model: object, parse: Parse) -> bool:
    """Return whether the model is the same without the field. A validator may read fields that are not declared."""
    if not _is_same(model, parse(dump_exact(document))):
        return True  # validation is not deterministic, so only the declared fields count

    value = field.container.pop(field.name)
    try:
        return _is_same(model, parse(dump_exact(document)))
    except Exception:  # the user's validator needs the field, and may raise anything without it
        return False
    finally:
        field.container[field.name] = value


def _is_same(model: object, other: Any) -> bool:
    if isinstance(model, BaseModel):
        return _explicit_values(model) == _explicit_values(other)
    return first_change(model, other) is None


def _explicit_values(model: BaseModel) -> object:
    return model.model_dump(exclude_unset=True, round_trip=True, warnings=False)


def _compare(raw: Any, value: object, path: Path, root: Position) -> Iterator[_UnknownField]:
    """Yield the unknown fields in `raw`, from which `value` was built. Raise ValueError for an ambiguous date."""
    if isinstance(value, RootModel):
        value = value.root

    if isinstance(value, date):
        _check_date(raw, value, path)
    elif isinstance(raw, dict):
        yield from _compare_object(raw, value, path, root)
    elif isinstance(raw, list) and is_struct(type(value)):
        yield from _compare(raw, _array_items(value, len(raw), path), path, root)
    elif isinstance(raw, list) and isinstance(value, list | tuple) and len(raw) == len(value):
        for index, item in enumerate(value):
            yield from _compare(raw[index], item, (*path, index), root)
    elif isinstance(raw, list) and isinstance(value, set | frozenset):
        for index, raw_item in enumerate(raw):
            if _is_ambiguous_date(raw_item):
                for item in value:
                    yield from _compare(raw_item, item, (*path, index), root)


def _compare_object(raw: dict[str, Any], value: object, path: Path, root: Position) -> Iterator[_UnknownField]:
    if isinstance(value, BaseModel):
        yield from _compare_model(raw, value, path, root)
        return

    if is_model_class(type(value)):
        attributes = _attributes(type(value), path, root)
        members = {name: getattr(value, attribute, None) for name, attribute in attributes.items()}
    elif isinstance(value, Mapping):
        has_converted_keys = len(value) == len(raw) and value.keys().isdisjoint(raw)
        members = dict(zip(raw, value.values(), strict=True)) if has_converted_keys else dict(value)
    else:
        return

    for name in raw:
        if name in members:
            yield from _compare(raw[name], members[name], (*path, name), root)
        else:
            yield _UnknownField(raw, name, type(value), _unknown((*path, name), list(map(str, members))))


def _attributes(cls: type, path: Path, root: Position) -> Mapping[str, str]:
    """Map each JSON name that a dataclass or a struct knows to its attribute."""
    position = root
    for step in path:
        position = position.child(step)

    known = next((member.position.attributes for member in position.members if member.cls is cls), {})
    return {name: name for name in field_names_of(cls) or () if name not in known.values()} | known


def _array_items(struct: Any, count: int, path: Path) -> list[object]:
    """Return the first items of a struct with `array_like`. Raise ValueError if it has fewer."""
    tag = struct.__struct_config__.tag
    items = ([] if tag is None else [tag]) + [getattr(struct, name) for name in struct.__struct_fields__]
    if count > len(items):
        raise ValueError(f"field '{_dotted((*path, len(items)))}' is unknown; remove the array's surplus items")
    return items[:count]


def _compare_model(raw: dict[str, Any], model: BaseModel, path: Path, root: Position) -> Iterator[_UnknownField]:
    field_names = _field_names(type(model))
    given: dict[str, str] = {}

    for name in raw:
        if name not in field_names:
            if name not in (model.model_extra or ()):
                yield _UnknownField(raw, name, type(model), _unknown((*path, name), list(field_names)))
        elif (field := field_names[name]) is not None:
            first = given.setdefault(field, name)
            if raw[first] != raw[name]:
                error = f"field '{_dotted((*path, field))}' is given under two names, '{first}' and '{name}'."
                yield from (_UnknownField(raw, alias, type(model), error) for alias in (first, name))
            yield from _compare(raw[name], getattr(model, field), (*path, name), root)


@cache
def _field_names(model: type[BaseModel]) -> Mapping[str, str | None]:
    """Map each JSON name that a model knows to its field; to None if the value is not that of a single field."""
    names: dict[str, str | None] = {name: name for name in model.model_fields}
    for name, computed in model.model_computed_fields.items():
        names[name] = None
        names[computed.alias or name] = None

    for name, field in model.model_fields.items():
        alias = field.validation_alias
        for choice in alias.choices if isinstance(alias, AliasChoices) else [alias]:
            if isinstance(choice, AliasPath):
                names[str(choice.path[0])] = None
            elif choice is not None:
                names[choice] = name
    return names


def _unknown(path: Path, known: Sequence[str]) -> str:
    close = get_close_matches(str(path[-1]).lower(), known, n=1)
    advice = f"; did you mean '{close[0]}'?" if close else "."
    return f"field '{_dotted(path)}' is unknown{advice}"


def _is_ambiguous_date(raw: object) -> bool:
    number = NUMBER.fullmatch(str(raw)) if isinstance(raw, str | int | float) else None
    if number is None or float(number[0]) == 0:
        return False

    digits = number["digits"]
    return len(digits) <= MAX_COMPACT_DATE_DIGITS or COMPACT_DATETIME.fullmatch(digits) is not None


def _check_date(raw: object, value: date, path: Path) -> None:
    if not _is_ambiguous_date(raw):
        return

    as_unix_time = None
    with suppress(ValueError):  # then a validator of the model has parsed the number
        as_unix_time = _adapter(datetime if isinstance(value, datetime) else date).validate_python(raw)

    if value == as_unix_time:
        raise ValueError(
            f"field '{_dotted(path)}': {raw} would be read as a Unix time, {value.isoformat()}; "
            "write an ISO 8601 date with hyphens, such as 2026-03-04 or 2026-03-04T12:00:00Z"
        )


@cache
def _adapter(kind: type[date]) -> TypeAdapter[date]:
    return TypeAdapter(kind)


def _dotted(path: Path) -> str:
    return ".".join(map(str, path))
