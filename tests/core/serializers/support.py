"""Schemas, generated classes and a registry in memory that can be stopped."""

from __future__ import annotations

import tempfile
import uuid
from collections.abc import Mapping, Sequence
from functools import cache
from importlib.resources import files
from io import BytesIO
from pathlib import Path
from typing import Any

import fastavro
from google.protobuf import descriptor_pb2, message_factory
from grpc_tools import protoc
from pydantic import BaseModel

from reliamq import Reliamq, Topic, sync
from reliamq.serializers.schema_registry import RegistryUnavailable, Schema
from reliamq.serializers.schema_registry.memory import MemoryRegistry, MemoryRegistrySettings
from tests.support.local_app import settings

PROTO_FILES = {
    "money.proto": """
        syntax = "proto3";
        package common;
        message Money { int64 cents = 1; }
    """,
    "shop.proto": """
        syntax = "proto3";
        package shop;
        import "money.proto";
        import "google/protobuf/timestamp.proto";
        message Placed {
          int64 number = 1;
          string account = 2;
          common.Money total = 3;
          google.protobuf.Timestamp at = 4;
        }
        message Tree { Tree child = 1; repeated Tree others = 2; map<int32, Tree> named = 3; }
        message Paid {
          message Receipt { string text = 1; }
          int64 number = 1;
          string account = 2;
        }
    """,
}


class Order(BaseModel):
    number: int
    account: str = "ada"


class Cancelled(BaseModel):
    number: int


def record(name: str, /, **fields: Any) -> dict[str, Any]:
    """Return a record schema in the namespace `shop`. A field is its type, or a tuple of its type and default."""
    listed = [
        {"name": field, "type": kind[0], "default": kind[1]}
        if isinstance(kind, tuple)
        else {"name": field, "type": kind}
        for field, kind in fields.items()
    ]
    return {"type": "record", "name": name, "namespace": "shop", "fields": listed}


ORDER = record("Order", number="long", account="string")
CANCELLED = record("Cancelled", number="long")


class StoppableRegistry(MemoryRegistry):
    """Knows only the schemas that were registered, unless `registers_on_lookup` is set."""

    def __init__(self) -> None:
        super().__init__()
        self.is_down = False
        self.refusals = 0
        self.registers_on_lookup = True

    def _check(self) -> None:
        if self.is_down:
            self.refusals += 1
            raise RegistryUnavailable("memory://", "it is stopped")

    async def schema(self, schema_id: int, subjects: Sequence[str] = ()) -> Schema:
        self._check()
        return await super().schema(schema_id)

    async def find_id(self, subject: str, schema: Schema) -> int | None:
        self._check()
        return await super().find_id(subject, schema) if self.registers_on_lookup else self._ids.get(schema)


def new_app(folder: Path, registry: MemoryRegistry | None, broker: str | None = None) -> Reliamq:
    """Return an application with a database, a broker in memory, and this registry or none."""
    configured = settings(broker or f"memory://{uuid.uuid4()}", folder)
    if registry is None:
        return Reliamq(configured)

    section = MemoryRegistrySettings()
    section._registry = registry
    return Reliamq(configured.model_copy(update={"registry": section}))


def loaded(*models: type, **options: Any) -> Topic[Any]:
    """Return a topic `orders` that can create messages. Its first schema has id 1."""
    app = new_app(Path("unused"), MemoryRegistry())
    topic = app.topic("orders", *models, **options)
    sync.load_schemas(app)
    return topic


def avro_body(schema_id: int, schema: Any, datum: Any) -> bytes:
    buffer = BytesIO()
    fastavro.schemaless_writer(buffer, schema, datum)
    return b"\0" + schema_id.to_bytes(4, "big") + buffer.getvalue()


@cache
def protobuf_classes() -> Mapping[str, Any]:
    """Compile `PROTO_FILES`, and return the classes by full name."""
    with tempfile.TemporaryDirectory() as folder:
        for name, text in PROTO_FILES.items():
            Path(folder, name).write_text(text)

        output = Path(folder, "descriptors")
        includes = [f"-I{folder}", f"-I{files('grpc_tools') / '_proto'}"]
        assert protoc.main(["protoc", *includes, "--include_imports", f"-o{output}", "shop.proto"]) == 0
        descriptors = descriptor_pb2.FileDescriptorSet.FromString(output.read_bytes())

    return message_factory.GetMessages(descriptors.file)
