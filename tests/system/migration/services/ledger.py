"""The tables from which the checker reads. They have no unique constraints, so a duplicate is visible."""

import uuid
from datetime import timedelta

import sqlalchemy as sa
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

RECORD_MESSAGE = sa.text("""
    WITH counter AS (
        INSERT INTO counters VALUES (:account, 1)
        ON CONFLICT (account) DO UPDATE SET number = counters.number + 1 RETURNING account, number
    )
    INSERT INTO sent (token, topic, account, number, kind, cause, is_certain, delay)
    SELECT :token, :topic, account, number, :kind, :cause, true, :delay FROM counter
""")
RECORD_EFFECT = sa.text(
    'INSERT INTO effects ("group", token, result, position) VALUES (:group, :token, :result, :position)'
)


def new_token() -> str:
    return uuid.uuid4().hex


async def send(
    session: AsyncSession, topic: Topic, event: Event, *, cause: str | None = None, delay: float = 0
) -> None:
    """Add a message to the outbox, and record it."""
    row = event.model_dump(include={"token", "account", "kind"})
    await session.execute(RECORD_MESSAGE, row | {"topic": topic.name, "cause": cause, "delay": delay})
    outbox.add(session, topic, event, delay=timedelta(seconds=delay) or None)


async def apply(session: AsyncSession, delivery: Delivery, token: str, result: str | None = None) -> None:
    """Record the effect of a message."""
    row = {"group": delivery.group, "token": token, "result": result, "position": delivery.position}
    await session.execute(RECORD_EFFECT, row)
