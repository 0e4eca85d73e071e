"""An external system that owns a topic and uses a plain client, and an application that consumes that topic.

For `reliamq run`, this module is that application. It books each invoice in a table.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol

from pydantic import BaseModel
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import InBody, Plain, Reliamq


class Invoice(BaseModel):
    number: int
    account: str


@dataclass(frozen=True)
class Record:
    """A message as a plain client sees it.

    Attributes:
        body: The payload. On Redis, it is the field `data`.
        key: The record key, the routing key, or the end of the subject. Redis has none.
        headers: The headers. On Redis, they are the other fields.
    """

    body: bytes
    key: str = "invoice"
    headers: Mapping[str, str] = field(default_factory=dict)


class Owner(Protocol):
    """The external system. It has created a topic that is as durable as the servers allow, and consumes it too.

    Attributes:
        topic: The name of the topic.
        attribute_prefix: The prefix of CloudEvents attributes in the headers.
        plain_options: The arguments that `Plain` needs on this broker.
    """

    topic: str
    attribute_prefix: str
    plain_options: Mapping[str, Any]

    async def write(self, records: Sequence[Record]) -> None:
        """Publish in order, and wait until the broker has confirmed all records."""

    async def read(self) -> Sequence[Record]:
        """Let the system's own consumer catch up, and return all records that it has received, in any order."""

    async def settings(self) -> object:
        """Return the settings of the topic and of the system's consumer, as the broker reports them."""


def create_app() -> Reliamq:
    app = Reliamq()
    plain = Plain(id=InBody("number"), body_field=os.environ.get("SERVICE_BODY_FIELD") or None)
    invoices = app.topic(os.environ["SERVICE_TOPIC"], Invoice, key=lambda invoice: invoice.account, external=plain)

    @app.handler(invoices, group="g", effects="transaction")
    async def book(invoice: Invoice, session: AsyncSession) -> None:
        await session.execute(text("INSERT INTO booked VALUES (:number, :account)"), invoice.model_dump())

    return app


app = create_app() if "SERVICE_TOPIC" in os.environ else None
