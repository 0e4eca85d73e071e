"""Tells why JSON that one schema allows may be refused by a reader with another schema.

It knows what pydantic writes into schemas.  Where it cannot be sure, as with two patterns, it reports a misfit.
"""

from __future__ import annotations

import json
import operator
from collections.abc import Iterator, Mapping
from functools import reduce
from typing import Any

__all__ = ["Fitting", "resolved"]

Schema = Mapping[str, Any]
Misfit = tuple[str, str]  # the path of a field, and what is wrong with it
ANYTHING: Schema = {}
NOTHING: Schema = {"enum": []}
TEXT, OTHERS, MOST_MISFITS = {"type": "string"}, "additionalProperties", 50
LIMITS = {
    **dict.fromkeys(("minimum", "exclusiveMinimum", "minLength", "minItems", "minProperties"), operator.ge),
    **dict.fromkeys(("maximum", "exclusiveMaximum", "maxLength", "maxItems", "maxProperties"), operator.le),
    **dict.fromkeys(("format", "pattern", "multipleOf"), operator.eq),
}
"""For each keyword, how the value of the writer must compare with that of the reader."""
TYPES = {type(None): "null", bool: "boolean", int: "integer", float: "number", str: "string"}


def resolved(document: Schema, part: Any) -> Schema:
    """Return the part of a document that a reference points to, or else the part itself.  Raises LookupError."""
    if isinstance(part, bool):
        return ANYTHING if part else NOTHING
    if "$ref" not in part:
        return part  # type: ignore[no-any-return]
    return resolved(document, reduce(operator.getitem, part["$ref"].split("/")[1:], document))


class Fitting:
    """Compares schemas.  writers, readers: the documents in which their references are found.

    writes_defaults: whether the writer writes a field that has its default, as reliamq does.
    """

    def __init__(self, writers: Schema, readers: Schema, *, writes_defaults: bool) -> None:
        self._writers, self._readers, self._writes_defaults = writers, readers, writes_defaults
        self._known: dict[tuple[int, int], list[Misfit]] = {}

    def misfits(self, written: Any, read: Any) -> list[str]:
        """Return a sentence for each way in which written values may be refused."""
        found = self._compare(written, read)
        return [f"field '{path.removeprefix('.')}' {why}" if path else f"the body {why}" for path, why in found]

    def _compare(self, written: Any, read: Any, path: str = "") -> list[Misfit]:
        """Return the misfits of two schemas.  path: what stands before the path of each."""
        written, read = resolved(self._writers, written), resolved(self._readers, read)
        if (pair := (id(written), id(read))) not in self._known:
            self._known[pair] = []  # a model may contain itself
            self._known[pair] = list(dict.fromkeys(self._of_choices(written, read)))[:MOST_MISFITS]
        return [(path + inner, why) for inner, why in self._known[pair]]

    def _of_choices(self, written: Schema, read: Schema) -> Iterator[Misfit]:
        if choices := written.get("anyOf") or written.get("oneOf"):
            yield from (misfit for one in choices for misfit in self._compare(one, read))
        elif choices := read.get("anyOf") or read.get("oneOf"):
            alike = [one for one in choices if resolved(self._readers, one).get("type") == written.get("type")]
            if all(self._compare(written, one) for one in choices):
                yield from min((self._compare(written, one) for one in alike or choices), key=len)
        elif why := _of_kind(written, read):
            yield "", why
        else:
            yield from (("", why) for why in _of_limits(written, read))
            for of_parts in (self._of_fields, self._of_mapping, self._of_items):
                yield from of_parts(written, read)

    def _of_fields(self, written: Schema, read: Schema) -> Iterator[Misfit]:
        fields, known, others = written.get("properties", {}), read.get("properties", {}), read.get(OTHERS, True)
        needed = {name for name in read.get("required", ()) if not known.get(name, {}).get("readOnly")}  # not computed
        with_default = [name for name in fields if self._writes_defaults and "default" in fields[name]]
        sure = {*written.get("required", ()), *with_default}
        for name in sorted({*fields, *needed}):
            if name in needed - sure:
                yield f".{name}", f"is required, and {'may be' if name in fields else 'is'} missing"
            elif name not in known and others is False:
                yield f".{name}", "is there, and other fields are forbidden"
            else:
                yield from self._compare(fields[name], known.get(name, others), f".{name}")

    def _of_mapping(self, written: Schema, read: Schema) -> Iterator[Misfit]:
        if values := _values_in(written):
            yield from self._compare(values, _values_in(read) or True, ".*")
            yield from self._compare(written.get("propertyNames", TEXT), read.get("propertyNames", True), ".(keys)")

    def _of_items(self, written: Schema, read: Schema) -> Iterator[Misfit]:
        given, wanted = written.get("items", True), read.get("items", True)
        if written.get("type") == "array":
            count = max(len(one) if isinstance(one, list) else 1 for one in (given, wanted))
            pairs = zip(*(one if isinstance(one, list) else [one] * count for one in (given, wanted)), strict=False)
            yield from (misfit for one, other in pairs for misfit in self._compare(one, other, "[]"))


def _values_in(schema: Schema) -> Any:
    """Return the schema for the values of a dict.  For a model it is None, unless the model allows other fields."""
    return next(iter(schema.get("patternProperties", {}).values()), schema.get(OTHERS))


def _values_of(schema: Schema) -> list[Any] | None:
    return [schema["const"]] if "const" in schema else schema.get("enum")


def _of_kind(written: Schema, read: Schema) -> str | None:
    """Say why the type, or one of the listed values, of the writer is refused; None if all are allowed."""
    values, allowed, wanted = _values_of(written), _values_of(read), read.get("type")
    types = {written.get("type", "anything")} if values is None else {TYPES.get(type(one), "object") for one in values}
    if wanted is not None and (others := types - {wanted, "integer" if wanted == "number" else wanted}):
        return f"may be {min(others)}, where {wanted} is expected"
    if allowed is not None and values is None:
        return f"may have any value, where one of {json.dumps(allowed)} is expected"
    new = [one for one in values or () if allowed is not None and one not in allowed]
    return f"may be {json.dumps(new[0])}, where one of {json.dumps(allowed)} is expected" if new else None


def _of_limits(written: Schema, read: Schema) -> Iterator[str]:
    for name, is_within in LIMITS.items():
        if name in read and not (name in written and is_within(written[name], read[name])):
            yield f"has {name} {written.get(name, 'none')}, where {read[name]} is expected"
