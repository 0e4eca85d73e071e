"""The other program, which has made a topic and uses it with a plain client, and the application that joins it.

As a module for ``reliamq run`` it is that application: it books each invoice in a table.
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
    """A message as a plain client has it.

    key: of the record, the routing key, or the end of the subject; Redis has none.
    headers: on Redis the fields beside ``data``, which has the body.
    """

    body: bytes
    key: str = "invoice"
    headers: Mapping[str, str] = field(default_factory=dict)


class Owner(Protocol):
    """The other program.  It has made its topic, as safe as the servers allow, and has a consumer of its own on it.

    attribute_prefix: of CloudEvents attributes in the headers.  plain_options: what ``Plain`` needs on this broker.
    """

    topic: str
    attribute_prefix: str
    plain_options: Mapping[str, Any]

    async def write(self, records: Sequence[Record]) -> None:
        """Publish in order, and wait until the broker has all."""

    async def read(self) -> Sequence[Record]:
        """Return all that its own consumer has got so far, in any order, after giving it time to get what there is."""

    async def settings(self) -> object:
        """Return what the broker says about the settings of its topic and of its consumer."""


def booking() -> Reliamq:
    app = Reliamq()
    plain = Plain(id=InBody("number"), body_field=os.environ.get("SERVICE_BODY_FIELD") or None)
    invoices = app.topic(os.environ["SERVICE_TOPIC"], Invoice, key=lambda one: one.account, external=plain)

    @app.handler(invoices, group="g", effects="transaction")
    async def book(invoice: Invoice, session: AsyncSession) -> None:
        await session.execute(text("INSERT INTO booked VALUES (:number, :account)"), invoice.model_dump())

    return app


app = booking() if "SERVICE_TOPIC" in os.environ else None
