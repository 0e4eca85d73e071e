"""Random pairs of different schemas resolve as they do in Apache's library, and in Confluent's client."""

from __future__ import annotations

import itertools
import json
import operator
import random
from collections.abc import Callable
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from functools import reduce
from io import BytesIO
from types import GenericAlias
from typing import Any, NamedTuple

import avro.io
import avro.schema
import pytest
from confluent_kafka.schema_registry import Schema, SchemaRegistryClient, topic_subject_name_strategy
from confluent_kafka.schema_registry.avro import AvroDeserializer
from confluent_kafka.serialization import MessageField, SerializationContext
from pydantic import create_model

from tests.core.serializers.avro_support import Consumer
from tests.core.serializers.support import avro_body, record

pytestmark = pytest.mark.anyio
SEEDS = [*range(5), *(pytest.param(seed, marks=pytest.mark.full) for seed in range(5, 100))]
EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
MONEY = {"type": "bytes", "logicalType": "decimal", "precision": 20, "scale": 2}
MICROS = {"type": "long", "logicalType": "timestamp-micros"}
DATE = {"type": "int", "logicalType": "date"}


class Pair(NamedTuple):
    """Two compatible schemas. `draw` returns a value to write, and the value that the model must get for it."""

    writer: Any
    reader: Any
    annotation: Any
    draw: Callable[[], tuple[Any, Any]]


class Generator(random.Random):
    """With `renames`, it also uses aliases, other namespaces and enum defaults, which Apache's library lacks."""

    def __init__(self, seed: int, *, renames: bool) -> None:
        super().__init__(seed)
        self._renames = renames
        self._numbers = itertools.count()

    def any_pair(self, depth: int) -> Pair:
        nested = [self.record, self.array, self.map, self.union, self.union] if depth else []
        return self.choice([self.scalar, self.scalar, self.enum, *nested])(depth - 1)

    def item(self, depth: int) -> Pair:
        """Apache's library refuses a change of the item type itself, but accepts one inside a record."""
        return self.any_pair(depth) if self._renames else self.record(depth, 1)

    def integer(self, bits: int) -> int:
        return self.randrange(-(1 << bits), 1 << bits) >> self.randrange(bits)

    def scalar(self, depth: int) -> Pair:
        fixed = {"type": "fixed", "name": f"Fixed{next(self._numbers)}", "size": 3}
        options: list[tuple[Any, Any, type, Callable[[], Any]]] = [
            ("boolean", "boolean", bool, lambda: self.random() < 0.5),
            ("int", "long", int, lambda: self.integer(31)),
            ("int", "double", float, lambda: self.integer(31)),
            ("long", "long", int, lambda: self.integer(63)),
            ("float", "double", float, lambda: self.integer(20) / 8),
            ("double", "double", float, self.random),
            ("string", "string", str, lambda: chr(self.randrange(0xD800)) * self.randrange(70)),
            ("bytes", "bytes", bytes, lambda: self.randbytes(self.randrange(4))),
            (fixed, fixed, bytes, lambda: self.randbytes(3)),
            (MONEY, MONEY, Decimal, lambda: Decimal(self.integer(60)).scaleb(-2)),
            (MICROS, MICROS, datetime, lambda: EPOCH + timedelta(microseconds=self.integer(52))),
            (DATE, DATE, date, lambda: EPOCH.date() + timedelta(self.integer(16))),
        ]
        writer, reader, annotation, draw = self.choice(options)
        return Pair(writer, reader, annotation, lambda: (value := draw(), value))

    def enum(self, depth: int) -> Pair:
        writer = {"type": "enum", "name": f"Enum{next(self._numbers)}", "symbols": self.sample("ABCD", 3)}
        symbols = self.sample("ABCD", 2 if self._renames else 4)
        reader = {**writer, "symbols": symbols, "default": symbols[0]}

        def draw() -> tuple[str, str]:
            symbol = self.choice(writer["symbols"])
            return symbol, symbol if symbol in symbols else symbols[0]

        return Pair(writer, reader, str, draw)

    def array(self, depth: int) -> Pair:
        item = self.item(depth)

        def draw() -> tuple[Any, Any]:
            items = [item.draw() for _ in range(self.randrange(3))]
            return [written for written, _ in items], [expected for _, expected in items]

        writer, reader = ({"type": "array", "items": schema} for schema in item[:2])
        return Pair(writer, reader, GenericAlias(list, item.annotation), draw)

    def map(self, depth: int) -> Pair:
        item = self.item(depth)

        def draw() -> tuple[Any, Any]:
            items = {key: item.draw() for key in self.sample("xyz", self.randrange(3))}
            return {key: items[key][0] for key in items}, {key: items[key][1] for key in items}

        writer, reader = ({"type": "map", "values": schema} for schema in item[:2])
        return Pair(writer, reader, GenericAlias(dict, (str, item.annotation)), draw)

    def union(self, depth: int) -> Pair:
        """The records have few fields, so that their classes often accept each other's values."""
        records = [self.record(depth, self.randrange(2)) for _ in range(2)]
        branches = [*records, self.scalar(0), Pair("null", "null", type(None), lambda: (None, None))]
        self.shuffle(branches)
        written = self.sample(branches, self.randint(1, 4))

        def draw() -> tuple[Any, Any]:
            branch = self.choice(written)
            datum, expected = branch.draw()
            return (branch.writer["name"], datum) if branch in records and len(written) > 1 else datum, expected

        writer = [branch.writer for branch in written] if len(written) > 1 else written[0].writer
        annotation = reduce(operator.or_, [branch.annotation for branch in branches])
        return Pair(writer, [branch.reader for branch in branches], annotation, draw)

    def record(self, depth: int, size: int = 3) -> Pair:
        name = f"Record{next(self._numbers)}"
        fields = {f"field{index}": self.any_pair(depth) for index in range(size)}
        kept = {old: f"new_{old}" if self._renames and self.random() < 0.3 else old for old in fields}
        kept = {old: new for old, new in kept.items() if self.random() < 0.8}
        kind, default = self.choice([("long", 7), (["null", "string"], None), ({"type": "array", "items": "int"}, [1])])

        listed = [{"name": new, "type": fields[old].reader, "aliases": [old]} for old, new in kept.items()]
        listed.append({"name": "added", "type": kind, "default": default})
        self.shuffle(listed)
        annotations: dict[str, Any] = {new: (fields[old].annotation, ...) for old, new in kept.items()}
        model = create_model(name, added=(Any, ...), **annotations)

        def draw() -> tuple[Any, Any]:
            values = {old: field.draw() for old, field in fields.items()}
            expected = model(added=default, **{new: values[old][1] for old, new in kept.items()})
            return {old: values[old][0] for old in values}, expected

        prefix = self.choice(["shop.", "staging.", "shop.Old"]) if self._renames else "shop."
        writer = record(prefix + name, **{old: field.writer for old, field in fields.items()})
        return Pair(writer, {**record(name), "fields": listed, "aliases": [f"Old{name}"]}, model, draw)


def read_with_apache(writer: Any, reader: Any, data: bytes) -> Any:
    datum_reader = avro.io.DatumReader(avro.schema.parse(json.dumps(writer)), avro.schema.parse(json.dumps(reader)))
    return datum_reader.read(avro.io.BinaryDecoder(BytesIO(data)))


def read_with_confluent(writer: Any, reader: Any, data: bytes) -> Any:
    client = SchemaRegistryClient.new_client({"url": "mock://"})
    schema_id = client.register_schema("rows-value", Schema(json.dumps(writer), "AVRO"))
    read = AvroDeserializer(client, json.dumps(reader), conf={"subject.name.strategy": topic_subject_name_strategy})
    return read(b"\0" + schema_id.to_bytes(4, "big") + data, SerializationContext("rows", MessageField.VALUE))


@pytest.mark.full
@pytest.mark.parametrize("read_independently", [read_with_apache, read_with_confluent])
@pytest.mark.parametrize("seed", SEEDS)
async def test_a_value_survives_a_change_of_schema(seed: int, read_independently: Callable[..., Any]) -> None:
    pair = Generator(seed, renames=read_independently is read_with_confluent).record(depth=2, size=5)
    values = [pair.draw() for _ in range(5)]
    consumer = Consumer({pair.annotation: pair.reader})
    messages = await consumer.fetch(pair.writer, *(avro_body(0, pair.writer, datum)[5:] for datum, _ in values))

    for message, (_, expected) in zip(messages, values, strict=True):
        assert consumer.topic.decode(message) == expected
        assert read_independently(pair.writer, pair.reader, message.body[5:]) == expected.model_dump()

        published = consumer.topic.message(expected)
        assert consumer.topic.decode(published) == expected
        assert read_independently(pair.reader, pair.reader, published.body[5:]) == expected.model_dump()
