"""Reads Avro that an external producer wrote with another schema."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

from pydantic import create_model

from reliamq import Delivery, Message, Plain, Reliamq, Topic
from reliamq.serializers import Avro
from reliamq.serializers.schema_registry import Schema
from reliamq.serializers.schema_registry.memory import MemoryRegistry
from tests.core.serializers.support import avro_body, new_app, record


class Consumer:
    """An application with one external topic."""

    def __init__(self, schemas: dict[type, Any], **options: Any) -> None:
        self._registry = MemoryRegistry()
        self._app = Reliamq(new_app(Path("unused"), self._registry).settings.model_copy(update={"database": None}))
        options.setdefault("external", Plain())
        self.topic: Topic[Any] = self._app.topic(
            "rows", *schemas, serializer=Avro(schemas, subject="record"), **options
        )

    async def fetch(self, writer: Any, *encoded: bytes) -> list[Message]:
        """Return the messages that a backend hands to a worker for these values in the binary encoding."""
        text = writer if isinstance(writer, str) else json.dumps(writer)
        header = b"\0" + (await self._registry.register("any", Schema("AVRO", text))).to_bytes(4, "big")
        messages = [replace(Delivery().message, body=header + data, id="0/17", type="") for data in encoded]

        backend = self.topic.reader.for_backend()
        assert backend is not None
        assert backend.prepare is not None
        async with self._app:
            await backend.prepare(messages[0])
        return [backend.read(message) for message in messages]

    async def message(self, writer: Any, datum: Any) -> Message:
        return (await self.fetch(writer, avro_body(0, writer, datum)[5:]))[0]

    async def read(self, writer: Any, datum: Any) -> Any:
        return self.topic.decode(await self.message(writer, datum))


async def read_field(annotation: Any, writer: Any, datum: Any, reader: Any = None, *, upcast: bool = False) -> Any:
    """Return the value that a model's only field gets."""
    model = create_model("Row", value=(annotation, ...))
    consumer = Consumer({model: record("Row", value=reader or writer)})
    if upcast:
        consumer.topic.upcast(model)(lambda body: {**body})
    return (await consumer.read(record("Row", value=writer), {"value": datum})).value
