"""A service with several topics. Running this module adds a few messages to the outbox."""

import asyncio
from pathlib import Path

from pydantic import BaseModel
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import DeadLetter, Reliamq, outbox
from tests.system.idle.recording import record_to


class Event(BaseModel):
    account: str
    is_valid: bool = True


async def book(event: Event, session: AsyncSession) -> None:
    if not event.is_valid:
        raise DeadLetter("the event is invalid")
    await session.execute(text("INSERT INTO booking VALUES (:account)"), {"account": event.account})


app = Reliamq()
topics = [app.topic(name, Event, key=lambda event: event.account) for name in ("orders", "payments", "refunds")]
for topic in topics:
    app.handler(topic, group="books", effects="transaction")(book)


async def add_messages() -> None:
    async with app, app.transaction() as session:
        # Reconciliation keeps asking the broker about a dead letter
        outbox.add(session, topics[0], Event(account=topics[0].name, is_valid=False))
        for topic in topics:
            outbox.add(session, topic, Event(account=topic.name))


if __name__ == "__main__":
    asyncio.run(add_messages())
else:
    record_to(Path("opened.jsonl").absolute())
