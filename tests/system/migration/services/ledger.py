"""The tables from which the checker reads. They have no unique constraints, so a duplicate is visible."""

import uuid
from datetime import timedelta

import sqlalchemy as sa
from sqlalchemy.dialects.postgresql import insert
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import Delivery, Topic, outbox
from tests.system.migration.services.messages import Event

NOW = sa.text("extract(epoch FROM clock_timestamp())")

tables = sa.MetaData()
counters = sa.Table(
    "counters",
    tables,
    sa.Column("account", sa.Text, primary_key=True),
    sa.Column("number", sa.Integer),
)
sent = sa.Table(
    "sent",
    tables,
    sa.Column("token", sa.Text),
    sa.Column("topic", sa.Text),
    sa.Column("account", sa.Text),
    sa.Column("number", sa.Integer),  # in the order of this service's commits for the account
    sa.Column("kind", sa.Text),
    sa.Column("cause", sa.Text),
    sa.Column("is_certain", sa.Boolean, default=True),  # false until a direct publish is confirmed
    sa.Column("delay", sa.Double, default=0),
    sa.Column("at", sa.Double, server_default=NOW),
)
effects = sa.Table(
    "effects",
    tables,
    sa.Column("place", sa.Integer, primary_key=True),
    sa.Column("group", sa.Text),
    sa.Column("token", sa.Text),
    sa.Column("result", sa.Text),
    sa.Column("position", sa.Text),
    sa.Column("at", sa.Double, server_default=NOW),
)
fixes = sa.Table("fixes", tables, sa.Column("name", sa.Text))
"""The messages of the kind `dead letter` fail while this is empty."""


def new_token() -> str:
    return uuid.uuid4().hex


async def send(
    session: AsyncSession, topic: Topic, event: Event, *, cause: str | None = None, delay: float = 0
) -> None:
    """Add a message to the outbox, and record it."""
    count = insert(counters).values(account=event.account, number=1)
    count = count.on_conflict_do_update(index_elements=["account"], set_={"number": counters.c.number + 1})
    number = await session.scalar(count.returning(counters.c.number))

    row = event.model_dump(include={"token", "account", "kind"})
    await session.execute(sent.insert().values(**row, topic=topic.name, number=number, cause=cause, delay=delay))
    outbox.add(session, topic, event, delay=timedelta(seconds=delay) or None)


async def apply(session: AsyncSession, delivery: Delivery, token: str, result: str | None = None) -> None:
    """Record the effect of a message."""
    await session.execute(
        effects.insert().values(group=delivery.group, token=token, result=result, position=delivery.position)
    )
