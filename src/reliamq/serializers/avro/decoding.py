"""Decodes data with its writer's schema, and resolves it to a reader's.

fastavro's reader is not used. It trusts lengths and indexes, ignores the reader's logical types, and resolves a union
to the first branch that could match instead of the one that was written.
"""

from __future__ import annotations

from contextlib import suppress
from functools import cache, cached_property
from typing import Any, NamedTuple

from reliamq.serializers.avro.binary import PRIMITIVES, Cursor, Read
from reliamq.serializers.avro.defaults import encode_default
from reliamq.serializers.avro.logical import TimeType, logical_type_of
from reliamq.serializers.avro.matching import best_matches, full_names, match_fields, unqualified
from reliamq.serializers.avro.schemas import NAMED_KINDS, AvroType, kind_of, name_of
from reliamq.serializers.avro.tagged import TAGGED_TYPES, Branch, Meaning, Record, Symbol
from reliamq.topics.models.schema_lookup import Position

__all__ = ["Decoder", "Incompatible"]


class Incompatible(ValueError):
    """The reader's schema cannot read a value."""


class _Target(NamedTuple):
    """Where a value goes: a description for errors, and its position in the model, if that is known."""

    description: str
    position: Position | None = None

    def field(self, name: str) -> _Target:
        return _Target(f"field '{name}'", self.position and self.position.child(name))

    def item(self, container: str, key: str | int) -> _Target:
        return _Target(
            self.description, self.position.child(key) if self.position and self.is_only(container) else None
        )

    def is_only(self, core_type: str) -> bool:
        position = self.position
        return (
            position is not None
            and position.types == {core_type}
            and not (position.is_preprocessed or position.is_naive)
        )


class Decoder:
    """Builds a function for each part of a writer's schema. A reader's part is None where it has no counterpart.

    Args:
        writer: The schema of the data.
        reader: The application's schema.
        root: The position of the model. A value whose field has the obvious type then needs no tag, which is faster.
        as_written: Whether to keep the writer's fields and types. The reader then contributes only to the tags.

    Attributes:
        has_tags: Whether the values that were decoded so far may contain those of `tagged`.
    """

    def __init__(
        self, writer: AvroType, reader: AvroType, root: Position | None = None, *, as_written: bool = False
    ) -> None:
        self.has_tags = as_written
        self._writer = writer
        self._reader = reader
        self._as_written = as_written
        self._records: dict[tuple[str, str | None, Position | None], Read] = {}
        self._read = self._build(writer.schema, reader.schema, _Target("the body", root))

    def decode(self, body: bytes, start: int) -> Any:
        """Return the value that fills a body from `start` on, or raise ValueError."""
        cursor = Cursor(body, start)
        value = self._read(cursor)
        cursor.check_end()
        return value

    def _build(self, writer: Any, reader: Any, target: _Target) -> Read:
        readers = [] if reader is None else _branches(reader, self._reader)
        writers = _branches(writer, self._writer)
        is_choice = any(sum(kind_of(branch) != "null" for branch in union) > 1 for union in (writers, readers))

        @cache
        def build_branch(index: int) -> Read:
            written = writers[index]
            matches = best_matches(written, readers)
            is_named = kind_of(written) in NAMED_KINDS
            match = matches[0] if len(matches) == 1 or (matches and not is_named) else None
            if match is None and reader is not None and not self._as_written:
                expected = " or ".join(map(name_of, matches or readers))
                problem = f"which could be {expected}; add it to the aliases of one" if matches else f"not {expected}"
                return _refusing(f"{target.description} was written as {name_of(written)}, {problem}")

            read = self._build_match(written, match, target)
            return self._with_branch(read, written, match, readers or writers) if is_choice and is_named else read

        if not isinstance(writer, list):
            return build_branch(0)
        return lambda cursor: build_branch(cursor.read_index(len(writers), "union"))(cursor)

    def _build_match(self, writer: Any, reader: Any, target: _Target) -> Read:
        kind = kind_of(writer)
        if kind in ("record", "error"):
            key = (writer["name"], reader and reader["name"], target.position)
            return self._records.setdefault(key, self._build_record(writer, reader, target))
        if kind == "array":
            read_item = self._build(writer["items"], reader and reader["items"], target.item("list", 0))
            return lambda cursor: [read_item(cursor) for _ in cursor.items()]
        if kind == "map":
            read_value = self._build(writer["values"], reader and reader["values"], target.item("dict", ""))
            return lambda cursor: {cursor.read_string(): read_value(cursor) for _ in cursor.items()}
        if kind == "enum":
            return _build_enum(writer, writer if reader is None or self._as_written else reader)
        if kind == "union":
            return _refusing(f"{target.description} has a union directly inside a union")
        return self._build_scalar(writer, reader, target)

    def _build_record(self, writer: Any, reader: Any, target: _Target) -> Read:
        build_fields = cache(lambda: self._build_fields(writer, reader, target))  # deferred for recursive records

        def read_record(cursor: Cursor) -> dict[Any, Any]:
            fields, aliases = build_fields()
            cursor.enter(len(writer["fields"]))
            record: dict[Any, Any] = {name: read(cursor) for name, read in fields}
            cursor.leave()

            record.pop(None, None)
            if aliases:
                record = Record(record)
                record.aliases = aliases
            return record

        return read_record

    def _build_fields(
        self, writer: Any, reader: Any, target: _Target
    ) -> tuple[list[tuple[str | None, Read]], dict[str, str]]:
        """Return the function for each field, with None as the name of a skipped one, and the `Record.aliases`."""
        matches = {} if reader is None else match_fields(writer, reader)
        fields: list[tuple[str | None, Read]] = []
        aliases: dict[str, str] = {}

        for field in writer["fields"]:
            name = field["name"]
            match = matches.get(name, {})
            read = self._build(field["type"], match.get("type"), target.field(match.get("name", name)))
            fields.append((name if self._as_written else match.get("name"), read))
            if self._as_written and match.get("aliases"):
                aliases |= dict.fromkeys([match["name"], *match["aliases"]], name)

        if reader is not None and not self._as_written:
            found = {name for name, _ in fields}
            missing = [field for field in reader["fields"] if field["name"] not in found]
            fields += [(field["name"], self._build_default(field)) for field in missing]
        return fields, aliases

    def _build_default(self, field: Any) -> Read:
        if "default" not in field:
            return _refusing(f"field '{field['name']}' was not written, and has no default")

        data = encode_default(field, self._reader)
        read = self._defaults._build(field["type"], field["type"], _Target("a default"))
        value = read(Cursor(data))
        if self._defaults.has_tags:
            self.has_tags = True

        if isinstance(value, dict | list):  # a handler may change it
            return lambda cursor: read(Cursor(data))
        return lambda cursor: value

    @cached_property
    def _defaults(self) -> Decoder:
        return Decoder(self._reader, self._reader)

    def _build_scalar(self, writer: Any, reader: Any, target: _Target) -> Read:
        kind = kind_of(writer)
        read: Read = PRIMITIVES.get(kind) or (lambda cursor: cursor.read_fixed(writer["size"]))
        if reader is None and not self._as_written:
            return Cursor.read_bytes if kind == "string" else read

        declared = logical_type_of(writer)
        expected = None if kind == "string" else logical_type_of(reader)
        if written := declared or expected:
            meaning = Meaning(written, expected, declared is not None and declared.is_native)
            return self._with_meaning(read, meaning, target)

        target_kind = kind if self._as_written else kind_of(reader)
        if kind in ("int", "long") and target_kind in ("float", "double"):
            return lambda cursor: _promote(read(cursor))
        return PRIMITIVES[target_kind] if target_kind in ("string", "bytes") else read

    def _with_meaning(self, read: Read, meaning: Meaning, target: _Target) -> Read:
        written = meaning.written
        if isinstance(written, TimeType) and target.is_only("int") and meaning.expected in (None, written):
            return read

        core_type = written.cls.__name__ if isinstance(written, TimeType) else "decimal"
        decodes = meaning.is_native if self._as_written else target.is_only(core_type)

        def read_encoded(cursor: Cursor) -> Any:
            plain = read(cursor)
            if decodes:
                with suppress(ValueError):  # it is raised again, with its path, if the model needs the decoded value
                    return written.decode(plain)

            self.has_tags = True
            value = TAGGED_TYPES[type(plain)](plain)
            value.plain = plain
            value.meaning = meaning
            return value

        return read_encoded

    def _with_branch(self, read: Read, writer: Any, reader: Any, union: list[Any]) -> Read:
        if writer["type"] == "fixed":
            return read

        self.has_tags = True
        names = tuple(map(unqualified, full_names(reader or writer)))
        others = frozenset(unqualified(name_of(other)) for other in union) - {names[0]}
        fields = (writer if self._as_written else reader or writer).get("fields", ())
        branch = Branch(names, others, frozenset(field["name"] for field in fields))
        tagged_type = Symbol if writer["type"] == "enum" else Record

        def read_branch(cursor: Cursor) -> Any:
            value = read(cursor)
            tagged = value if isinstance(value, Record) else tagged_type(value)
            tagged.branch = branch
            return tagged

        return read_branch


def _branches(schema: Any, avro: AvroType) -> list[Any]:
    return [avro.resolve(branch) for branch in (schema if isinstance(schema, list) else [schema])]


def _build_enum(writer: Any, reader: Any) -> Read:
    symbols = writer["symbols"]

    def read_enum(cursor: Cursor) -> Any:
        symbol = symbols[cursor.read_index(len(symbols), "enum")]
        if reader is writer or symbol in reader["symbols"]:
            return symbol
        if "default" not in reader:
            raise Incompatible(f"{reader['name']} has neither the symbol {symbol} nor a default")
        return reader["default"]

    return read_enum


def _promote(number: int) -> float:
    """Return an integer as a float, unless that would round it. The model's field may be able to hold it."""
    return float(number) if float(number) == number else number


def _refusing(reason: str) -> Read:
    """Return a function that fails. Messages that do not use this part of the schema remain readable."""

    def refuse(cursor: Cursor) -> Any:
        raise Incompatible(reason)

    return refuse
