"""A scripted registry with contexts, and a consumer of an external topic."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any
from urllib.parse import quote

from reliamq import Backoff, Delivery, Plain, Reliamq, Settings
from reliamq.serializers import Avro, JsonSchema, Protobuf
from tests.core.serializers.support import ORDER, Order, avro_body, protobuf_classes
from tests.core.topics.support import dead_letters_of
from tests.support.local_app import working
from tests.support.memory_log import MemoryBroker
from tests.support.scripted_registry import NO_SCHEMA, Answer, Request, ScriptedRegistry
from tests.support.waiting import eventually


def framed(schema_id: int, data: bytes) -> bytes:
    return b"\0" + schema_id.to_bytes(4, "big") + data


@dataclass(frozen=True)
class Sample:
    """A value in one of the formats, with its schema and its data."""

    kind: str
    serializer: Any
    value: Any
    schema: str
    data: bytes


MONEY_SOURCE = 'syntax = "proto3"; package common; message Money { int64 cents = 1; }'
SAMPLES = [
    Sample("AVRO", Avro(ORDER), Order(number=7), json.dumps(ORDER), avro_body(1, ORDER, dict(Order(number=7)))[5:]),
    Sample("JSON", JsonSchema(), Order(number=7), '{"title": "Order"}', b'{"number": 7}'),
    Sample("PROTOBUF", Protobuf(), protobuf_classes()["common.Money"](cents=7), MONEY_SOURCE, b"\0\x08\x07"),
]


class Catalog:
    """Searches contexts for an id as Confluent's registry does. A subject in a context is `:.context:name`.

    Args:
        server: The server to script.
        names_subjects: Whether the response for an id includes its subject, as in newer versions.
    """

    def __init__(self, server: ScriptedRegistry, *, names_subjects: bool = True) -> None:
        self._server = server
        self._names_subjects = names_subjects
        self._schemas: dict[int, dict[str, dict[str, Any]]] = {}

    def add(self, schema_id: int, subject: str, kind: str, text: str, **fields: Any) -> None:
        stored = {"schema": text, "schemaType": kind, **fields}
        self._schemas.setdefault(schema_id, {})[subject] = stored
        self._server.answers |= {
            f"GET /schemas/ids/{schema_id}": partial(self._schema, schema_id),
            f"GET /schemas/ids/{schema_id}/versions": partial(self._versions, schema_id),
            f"GET /subjects/{quote(subject)}/versions/1": (200, stored),
            f"POST /subjects/{subject.rpartition(':')[2]}": NO_SCHEMA,
        }

    def _search(self, schema_id: int, request: Request) -> str | None:
        subjects = self._schemas[schema_id]
        matching = [subject for subject in subjects if subject.rpartition(":")[2] == request.query.get("subject")]
        return min(matching or [subject for subject in subjects if ":" not in subject], key=len, default=None)

    def _schema(self, schema_id: int, request: Request) -> Answer:
        if (subject := self._search(schema_id, request)) is None:
            return NO_SCHEMA
        return 200, self._schemas[schema_id][subject] | ({"subject": subject} if self._names_subjects else {})

    def _versions(self, schema_id: int, request: Request) -> Answer:
        return 200, [{"subject": self._search(schema_id, request), "version": 1}]


def new_app(server: ScriptedRegistry | None, **settings: Any) -> Reliamq:
    registry = {} if server is None else {"url": server.url, "timeout": 60}
    return Reliamq(Settings(registry=registry, **settings), backend=MemoryBroker().backend())


class Consumer:
    """Handles every model of the external topic `orders`."""

    def __init__(self, server: ScriptedRegistry | None, *models: type, **options: Any) -> None:
        self.app = new_app(server)
        self.topic = self.app.topic("orders", *models, **{"external": Plain(), **options})
        self.handled: list[Any] = []
        self.ids: list[str] = []
        self.reasons: list[str] = []

        for model in models:

            async def handle(message: Any, delivery: Delivery) -> None:
                self.handled.append(message)
                self.ids.append(delivery.message.id)

            handle.__annotations__ = {"message": model, "delivery": Delivery}
            self.app.handler(self.topic, group="g", effects="repeatable", retry=Backoff(attempts=1))(handle)

    async def consume(self, *bodies: bytes, headers: Sequence[tuple[str, str]] = ()) -> None:
        """Deliver the bodies in order, and wait until each has been handled, skipped or dead-lettered."""

        async def is_settled() -> bool:
            return not any(group.unfinished for group in (await self.app.status()).groups)

        untyped = replace(Delivery().message, topic="orders", type="", key=b"same", headers=dict(headers))
        async with working(self.app):
            for number, body in enumerate(bodies):
                await self.app.publish(replace(untyped, id=str(number), body=body))
            await eventually(is_settled)
            self.reasons = [record.reason for record in await dead_letters_of(self.app)]
