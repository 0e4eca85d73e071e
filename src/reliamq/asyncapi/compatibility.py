"""Schema compatibility: finds JSON that is valid for a writer's schema but may be rejected by a reader's.

Only the keywords that pydantic generates are supported. Cases that cannot be decided, such as two different patterns,
are reported as incompatible.
"""

from __future__ import annotations

import json
import operator
from collections.abc import Iterator, Mapping
from functools import reduce
from typing import Any

__all__ = ["SchemaComparison", "resolve"]

Schema = Mapping[str, Any]
Problem = tuple[str, str]  # the path of a field, and the reason

ANYTHING: Schema = {}
NOTHING: Schema = {"enum": []}
STRING: Schema = {"type": "string"}
ADDITIONAL_PROPERTIES = "additionalProperties"
MAX_PROBLEMS = 50
LIMITS = {
    **dict.fromkeys(("minimum", "exclusiveMinimum", "minLength", "minItems", "minProperties"), operator.ge),
    **dict.fromkeys(("maximum", "exclusiveMaximum", "maxLength", "maxItems", "maxProperties"), operator.le),
    **dict.fromkeys(("format", "pattern", "multipleOf"), operator.eq),
}
"""For each keyword, how the writer's value must compare with the reader's."""
TYPES = {type(None): "null", bool: "boolean", int: "integer", float: "number", str: "string"}


def resolve(document: Schema, part: Any) -> Schema:
    """Follow a `$ref` within a document. Any other schema is returned as it is.

    Raises:
        LookupError: The reference has no target.
    """
    if isinstance(part, bool):
        return ANYTHING if part else NOTHING
    if "$ref" not in part:
        return part  # type: ignore[no-any-return]
    return resolve(document, reduce(operator.getitem, part["$ref"].split("/")[1:], document))


class SchemaComparison:
    """Compares the schemas of a writer with those of a reader.

    Args:
        writer: The document in which the writer's references are resolved.
        reader: The document in which the reader's references are resolved.
        writes_defaults: Whether the writer includes fields that have their default value, as reliamq does.
    """

    def __init__(self, writer: Schema, reader: Schema, *, writes_defaults: bool) -> None:
        self._writer = writer
        self._reader = reader
        self._writes_defaults = writes_defaults
        self._results: dict[tuple[int, int], list[Problem]] = {}

    def incompatibilities(self, written: Any, read: Any) -> list[str]:
        """Describe each way in which the reader may reject a written value."""
        return [
            f"field '{path.removeprefix('.')}' {reason}" if path else f"the body {reason}"
            for path, reason in self._compare(written, read)
        ]

    def _compare(self, written: Any, read: Any, prefix: str = "") -> list[Problem]:
        """Return the problems between two schemas, with `prefix` added to each path."""
        written = resolve(self._writer, written)
        read = resolve(self._reader, read)

        pair = (id(written), id(read))
        if pair not in self._results:
            self._results[pair] = []  # ends the recursion for a model that contains itself
            self._results[pair] = list(dict.fromkeys(self._compare_resolved(written, read)))[:MAX_PROBLEMS]
        return [(prefix + path, reason) for path, reason in self._results[pair]]

    def _compare_resolved(self, written: Schema, read: Schema) -> Iterator[Problem]:
        if choices := written.get("anyOf") or written.get("oneOf"):
            for choice in choices:
                yield from self._compare(choice, read)
        elif choices := read.get("anyOf") or read.get("oneOf"):
            similar = [choice for choice in choices if resolve(self._reader, choice).get("type") == written.get("type")]
            if all(self._compare(written, choice) for choice in choices):
                yield from min((self._compare(written, choice) for choice in similar or choices), key=len)
        elif reason := _compare_types(written, read):
            yield "", reason
        else:
            yield from (("", reason) for reason in _compare_limits(written, read))
            yield from self._compare_fields(written, read)
            yield from self._compare_mappings(written, read)
            yield from self._compare_items(written, read)

    def _compare_fields(self, written: Schema, read: Schema) -> Iterator[Problem]:
        fields = written.get("properties", {})
        known = read.get("properties", {})
        additional = read.get(ADDITIONAL_PROPERTIES, True)

        # A read-only field is computed, so the reader does not need it.
        required = {name for name in read.get("required", ()) if not known.get(name, {}).get("readOnly")}
        with_default = [name for name in fields if self._writes_defaults and "default" in fields[name]]
        always_written = {*written.get("required", ()), *with_default}

        for name in sorted({*fields, *required}):
            if name in required - always_written:
                yield f".{name}", f"is required, and {'may be' if name in fields else 'is'} missing"
            elif name not in known and additional is False:
                yield f".{name}", "is present, but additional fields are forbidden"
            else:
                yield from self._compare(fields[name], known.get(name, additional), f".{name}")

    def _compare_mappings(self, written: Schema, read: Schema) -> Iterator[Problem]:
        if values := _value_schema(written):
            yield from self._compare(values, _value_schema(read) or True, ".*")
            yield from self._compare(written.get("propertyNames", STRING), read.get("propertyNames", True), ".(keys)")

    def _compare_items(self, written: Schema, read: Schema) -> Iterator[Problem]:
        if written.get("type") != "array":
            return

        # A tuple has a list with a schema for each position. Any other array has one schema for all items.
        sides = (written.get("items", True), read.get("items", True))
        count = max(len(items) if isinstance(items, list) else 1 for items in sides)
        written_items, read_items = (items if isinstance(items, list) else [items] * count for items in sides)
        for written_item, read_item in zip(written_items, read_items, strict=False):
            yield from self._compare(written_item, read_item, "[]")


def _value_schema(schema: Schema) -> Any:
    """Return the schema for the values of a dict. For a model it is None, unless the model allows extra fields."""
    return next(iter(schema.get("patternProperties", {}).values()), schema.get(ADDITIONAL_PROPERTIES))


def _enum_values(schema: Schema) -> list[Any] | None:
    return [schema["const"]] if "const" in schema else schema.get("enum")


def _compare_types(written: Schema, read: Schema) -> str | None:
    """Return why the reader rejects the writer's type or one of its enumerated values, or None if it accepts them."""
    values = _enum_values(written)
    allowed = _enum_values(read)
    expected = read.get("type")

    if values is None:
        types = {written.get("type", "anything")}
    else:
        types = {TYPES.get(type(value), "object") for value in values}

    if expected is not None and (others := types - {expected, "integer" if expected == "number" else expected}):
        return f"may be {min(others)}, where {expected} is expected"

    if allowed is None:
        return None
    if values is None:
        return f"may have any value, where one of {json.dumps(allowed)} is expected"

    rejected = [value for value in values if value not in allowed]
    return f"may be {json.dumps(rejected[0])}, where one of {json.dumps(allowed)} is expected" if rejected else None


def _compare_limits(written: Schema, read: Schema) -> Iterator[str]:
    for name, is_within in LIMITS.items():
        if name in read and not (name in written and is_within(written[name], read[name])):
            yield f"has {name} {written.get(name, 'none')}, where {read[name]} is expected"
