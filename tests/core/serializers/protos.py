"""Compiles `.proto` sources, and writes their messages with Confluent's serializer."""

from __future__ import annotations

import tempfile
from base64 import b64encode
from functools import cache
from importlib.resources import files
from pathlib import Path
from typing import Any

from confluent_kafka.schema_registry import SchemaRegistryClient, topic_subject_name_strategy
from confluent_kafka.schema_registry.protobuf import ProtobufSerializer
from confluent_kafka.serialization import MessageField, SerializationContext
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory
from grpc_tools import protoc

CONTEXT = SerializationContext("orders", MessageField.VALUE)
BY_TOPIC = {"subject.name.strategy": topic_subject_name_strategy}


class Proto:
    """A file in a descriptor pool of its own. Indexing it with the name of a message returns the class.

    Attributes:
        source: The text of the file.
        serialized: The file as Python clients register it.
    """

    def __init__(self, definitions: str, package: str = "bank", syntax: str = "proto3") -> None:
        self.source = f'syntax = "{syntax}";\npackage {package};\n{definitions}'
        self._package = package

        with tempfile.TemporaryDirectory() as folder:
            Path(folder, f"{package}.proto").write_text(self.source)
            output = Path(folder, "descriptors")
            includes = [f"-I{folder}", f"-I{files('grpc_tools') / '_proto'}"]
            assert protoc.main(["protoc", *includes, "--include_imports", f"-o{output}", f"{package}.proto"]) == 0
            compiled = descriptor_pb2.FileDescriptorSet.FromString(output.read_bytes()).file

        self.serialized = b64encode(compiled[-1].SerializeToString()).decode()
        self._pool = descriptor_pool.DescriptorPool()
        for file in compiled:
            self._pool.Add(file)

    def __getitem__(self, name: str) -> Any:
        return message_factory.GetMessageClass(self._pool.FindMessageTypeByName(f"{self._package}.{name}"))


@cache  # each client loads the system's certificates
def _client() -> Any:
    return SchemaRegistryClient.new_client({"url": "mock://"})


def confluent_body(schema_id: int, message: Any) -> bytes:
    body = ProtobufSerializer(type(message), _client(), BY_TOPIC)(message, CONTEXT)
    return b"\0" + schema_id.to_bytes(4, "big") + body[5:]


PAYMENT = "message Payment { string account = 1; int64 cents = 2; }"
REFUND = "message Refund { string account = 1; int64 order = 2; }"
