"""Confluent's serializer writes with one `.proto` file, and a topic reads with another."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from itertools import product
from pathlib import Path
from random import Random
from typing import Any

import pytest
from confluent_kafka.schema_registry.protobuf import ProtobufDeserializer

from reliamq import Delivery, Plain
from reliamq.serializers import Avro, Protobuf
from reliamq.serializers.schema_registry import Reference, Schema
from reliamq.serializers.schema_registry.memory import MemoryRegistry
from reliamq.spi import Undecodable
from tests.core.serializers.protos import BY_TOPIC, CONTEXT, PAYMENT, REFUND, Proto, confluent_body
from tests.core.serializers.support import Cancelled, loaded, new_app, record

pytestmark = pytest.mark.anyio
Payment = Proto(PAYMENT)["Payment"]

EXTREMES: dict[str, list[Any]] = {
    **{kind: [-(2**31), 2**31 - 1] for kind in ("int32", "sint32", "sfixed32")},
    **{kind: [-(2**63), 2**63 - 1] for kind in ("int64", "sint64", "sfixed64")},
    **{kind: [2**32 - 1] for kind in ("uint32", "fixed32")},
    **{kind: [2**64 - 1] for kind in ("uint64", "fixed64")},
    "bool": [True],
    "float": [0.5],
    "double": [0.1],
    "string": ["é"],
    "bytes": ["é".encode()],
}
DISTRACTIONS = [
    "",
    "// message Line {{ it's\n",
    '/* }} message Block {{ " \n */',
    "enum Enum{0} {{ NONE{0} = 0 [deprecated = true]; }};",
    "message Added{0} {{ map<string, Added{0}> message = 0x1; reserved 2 to 4; }}",
    'message Text{0} {{ oneof option {{ string enum = 1 [json_name = "\\"}} message X {{ //"]; }} }}',
]


async def read(schema: Schema | str, body: bytes, *models: type) -> Any:
    """Read a body with schema id 1 as a backend and a worker do. Return the name of a type that is unknown."""
    registry = MemoryRegistry()
    await registry.register("orders-value", Schema("PROTOBUF", schema) if isinstance(schema, str) else schema)
    topic = new_app(Path("unused"), registry).topic("orders", *models, serializer=Protobuf(), external=Plain())
    layout = topic.reader.for_backend()
    stored = replace(Delivery().message, type="", body=body)

    async with topic.codec.opened():
        if not layout.is_prepared(stored):
            await layout.prepare(stored)
        message = layout.read(stored)
        return message.type if message.type and not topic.knows(message.type) else topic.decode(message)


def random_version(random: Random, kinds: list[str], scope: str = "") -> tuple[str, dict[str, list[int]]]:
    """Return some of the messages A to C in any order, and the field numbers of each, including nested messages."""
    source = ""
    numbers = {}
    for name in random.sample("ABC", random.randint(0 if scope else 1, 3)):
        numbers[scope + name] = random.sample(range(1, len(kinds)), 4)
        members = " ".join(f"{kinds[number]} f{number} = {number};" for number in numbers[scope + name])
        nested_source, nested = random_version(random, kinds, f"{scope}{name}.") if scope.count(".") < 2 else ("", {})
        source += f"{random.choice(DISTRACTIONS).format(name)} message {name} {{ {members} {nested_source} }}\n"
        numbers |= nested
    return source, numbers


@pytest.mark.full
@pytest.mark.parametrize("seeds", [range(8), range(8, 150)], ids=str)
async def test_any_two_versions_of_a_file_agree_on_types_and_shared_fields(seeds: range) -> None:
    for seed in seeds:
        random = Random(seed)
        kinds = random.choices(list(EXTREMES), k=7)
        their_source, theirs = random_version(random, kinds)
        our_source, ours = random_version(random, kinds)
        writer = Proto(their_source)
        reader = Proto(our_source)

        for name in random.choices(list(theirs), k=3):
            values = {number: random.choice(EXTREMES[kinds[number]]) for number in theirs[name]}
            body = confluent_body(1, writer[name](**{f"f{number}": value for number, value in values.items()}))

            schema = random.choice([writer.source, writer.serialized])
            try:
                found = await read(schema, body, *(reader[own] for own in ours))
            except Undecodable as error:
                if name in ours or "has the index and the fields" not in str(error):
                    raise
                continue  # it may be one of our classes under another name

            if name in ours:
                assert found == ProtobufDeserializer(reader[name], BY_TOPIC)(body, CONTEXT), seed
                assert all(getattr(found, f"f{n}") == values[n] for n in values.keys() & ours[name]), seed
            else:
                assert found == f"bank.{name}", seed


@pytest.mark.parametrize("count", [15, pytest.param(len(EXTREMES) ** 2, marks=pytest.mark.full)])
async def test_a_changed_field_type_never_changes_a_value_silently(
    count: int, caplog: pytest.LogCaptureFixture
) -> None:
    source = "message Outer {{ map<string, Inner> items = 1; }} message Inner {{ {} value = 1; }}"
    versions = {kind: Proto(source.format(kind)) for kind in EXTREMES}

    for theirs, ours in Random(0).sample(list(product(EXTREMES, repeat=2)), count):
        reader = versions[ours]["Outer"]
        is_intact = True
        is_refused = True
        caplog.clear()

        for value in EXTREMES[theirs]:
            message = versions[theirs]["Outer"](items={"a": {"value": value}})
            parsed = reader.FromString(message.SerializeToString()).items["a"].value
            is_intact &= parsed == value or {theirs, ours} == {"string", "bytes"}
            with suppress(Undecodable):
                await read(versions[theirs].source, confluent_body(1, message), reader)
                is_refused = False

        assert is_intact != (is_refused or "values may arrive changed" in caplog.text), (theirs, ours)


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ("sint64 cents = 2;", "written as sint64, but read as int64"),
        ("repeated int64 cents = 2;", "written as repeated int64"),
        ("Payment cents = 2;", "written as bank.Payment"),
        ("int64 cents = 3;", "written as field 3, but read as field 2"),
        ("int64 cents = 1; string account = 2;", "account is written as field 2"),
    ],
)
async def test_an_incompatible_field_is_refused_by_name(fields: str, reason: str) -> None:
    writer = Proto(f"message Payment {{ {fields} }}")

    with pytest.raises(Undecodable, match=reason):
        await read(writer.source, confluent_body(1, writer["Payment"]()), Payment)


@pytest.mark.parametrize("fields", ["int32 old = 2;", "int64 old = 2; string cents = 3;"])
async def test_a_field_may_be_renamed_or_replaced(fields: str) -> None:
    writer = Proto(f"message Payment {{ {fields} }}")

    assert (await read(writer.source, confluent_body(1, writer["Payment"](old=5)), Payment)).cents == 5


async def test_source_text_with_options_groups_and_imports_equals_its_classes(caplog: pytest.LogCaptureFixture) -> None:
    definitions = """
        import "google/protobuf/descriptor.proto";
        import "google/protobuf/timestamp.proto";
        extend google.protobuf.FieldOptions { optional Meta meta = 50000; }
        extend google.protobuf.MessageOptions { optional Meta about = 50000; optional int32 level = 50001; }
        service Bank { rpc Pay (Payment) returns (stream Meta) { option deprecated = true; } }
        message Meta { repeated Meta message = 1; optional string text = 2; }
        message Payment {
          option (about) = { message { text: '}' } };
          option (level) = 1;
          enum Meta { NONE = 0; }
          required int64 cents = 010 [default = -1, (meta) = { message: [{ text: "]" }, {}] }];
          optional Meta inner = 1;
          optional .bank.Meta outer = 2;
          optional google.protobuf . Timestamp at = 3;
          repeated group Line = 4 [deprecated = true] { optional string text = 1; }
          map<int32, bank.Meta> by_line_number = 5;
          extensions 100 to max;
        }
    """
    file = Proto(definitions, syntax="proto2")
    payment = file["Payment"](cents=5)

    assert await read(file.source, b"\0\0\0\0\x01\x02\x02" + payment.SerializeToString(), type(payment)) == payment
    assert not caplog.text


async def test_another_built_in_message_is_reported(caplog: pytest.LogCaptureFixture) -> None:
    source = 'import "google/protobuf/wrappers.proto"; message Payment {{ google.protobuf.{}Value cents = 1; }}'

    await read(Proto(source.format("Double")).source, b"\0\0\0\0\x01\0", Proto(source.format("Int64"))["Payment"])

    assert "written as google.protobuf.DoubleValue, but read as google.protobuf.Int64Value" in caplog.text


async def test_a_file_that_only_imports_another_has_its_indexes() -> None:
    file = Proto(REFUND + PAYMENT)
    imported = Reference("bank.proto", "bank", Schema("PROTOBUF", file.source))
    schema = Schema("PROTOBUF", 'import public "bank.proto";', (imported,))

    assert await read(schema, confluent_body(1, file["Payment"](cents=5)), Payment) == Payment(cents=5)


async def test_an_index_after_a_map_is_refused_only_if_it_is_ambiguous() -> None:
    file = Proto("message Outer { map<string, string> tags = 1; message A {} message B {} }")
    first = file["Outer.A"]
    second = file["Outer.B"]

    assert await read(file.serialized, confluent_body(1, first()), first, second) == first()
    assert await read(file.source, confluent_body(1, second()), first, second) == second()
    with pytest.raises(Undecodable, match=r"is bank\.Outer\.A or bank\.Outer\.B"):
        await read(file.source, confluent_body(1, first()), first, second)


@pytest.mark.parametrize(
    ("schema", "reason"),
    [
        (Schema("AVRO", '"long"'), "its type is AVRO"),
        ("package bank;", "has no message index 0"),
        ("message Payment {", "ends in the middle"),
        ("message Payment { int64 cents = 99999999999; }", "is unusable"),
        ("AAAA", "is unusable"),
        pytest.param("message A {" * 5000, "more than 100 deep", id="deep"),
    ],
)
async def test_an_unusable_schema_is_named(schema: Schema | str, reason: str) -> None:
    with pytest.raises(Undecodable, match=f"schema 1 .*{reason}"):
        await read(schema, confluent_body(1, Payment()), Payment)


def test_a_pending_avro_message_is_not_read_as_protobuf() -> None:
    message = loaded(Cancelled, serializer=Avro(record("Cancelled", number="long"))).message(Cancelled(number=0))

    with pytest.raises(Undecodable, match="its body is application/avro, but the topic reads Protobuf"):
        loaded(Payment, serializer=Protobuf()).decode(replace(message, type="bank.Payment"))
