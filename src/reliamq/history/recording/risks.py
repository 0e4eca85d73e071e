"""Records why the follow-up messages of an application may repeat after a restore.

Each risk is a `Notice` that is inserted once and never changed, so its time says since when the risk exists.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Mapping, Sequence
from functools import partial
from hashlib import blake2b

from sqlalchemy import insert, select
from sqlalchemy.exc import DBAPIError, IntegrityError

from reliamq.database import now_seconds, permanent_errors
from reliamq.database.restores import require_restored
from reliamq.handlers import Handler
from reliamq.history.storage.sources import Source
from reliamq.history.storage.store import NOTICE_PREFIX
from reliamq.idempotency.versions import is_conflict, retry_if
from reliamq.runtime.errors import summarize_error
from reliamq.spi import NotPermitted
from reliamq.stores.history_tables import WHOLE_GROUP, history_tables, is_unusable
from reliamq.topics.derived_ids import RepeatRisk, risks_of

__all__ = ["DERIVES_IDS", "REPEATS", "UPGRADED", "describe_risks", "record_risks"]

logger = logging.getLogger("reliamq.history")

REPEATS = "repeats/"
DERIVES_IDS = f"{NOTICE_PREFIX}{REPEATS}derives-ids"
"""Says that the application derives ids at all. The state of each other notice has a `group` and a `risk`."""
UPGRADED = '{"upgraded": true}'
"""The state of `DERIVES_IDS` if an older version has handled messages before."""


def describe_risks(handlers: Sequence[Handler]) -> Mapping[str, str]:
    """Return the states of the notices, by name, for what the handlers declare and what they have done so far."""
    notices = {}

    for handler in handlers:
        risks = set(risks_of(handler.topic, handler.group))
        if handler.effects == "lease":
            risks.add(RepeatRisk.LEASE)
        if handler.effects == "transaction" and handler.takes_list:
            risks.add(RepeatRisk.LIST)

        notices[DERIVES_IDS] = "{}"
        for risk in risks:
            state = json.dumps({"group": handler.group, "risk": risk})
            notices[NOTICE_PREFIX + REPEATS + blake2b(state.encode(), digest_size=16).hexdigest()] = state

    return notices


async def record_risks(source: Source, notices: Mapping[str, str]) -> None:
    """Insert the notices that a database lacks. Call it before `record_groups`, whose transient errors it shares."""
    if not notices:
        return

    try:
        with permanent_errors(source.engine.url):
            await retry_if(_is_race, partial(_insert_missing, source, notices))
    except (DBAPIError, NotPermitted) as error:
        if not is_unusable(error):
            raise
        logger.debug("cannot record the risks of a repair, so each repair will warn: %s", summarize_error(error))


def _is_race(error: Exception) -> bool:
    return isinstance(error, IntegrityError) or is_conflict(error)


async def _insert_missing(source: Source, notices: Mapping[str, str]) -> None:
    table = history_tables(source.tables).progress
    group = history_tables(source.tables).group.c
    any_handler = select(group.topic).where(group.message_type != WHOLE_GROUP).limit(1)

    async with source.reading.connect() as connection:
        stored = set(await connection.scalars(select(table.c.name).where(table.c.name.in_(notices))))
        if DERIVES_IDS not in stored and await connection.scalar(any_handler) is not None:
            notices = {**notices, DERIVES_IDS: UPGRADED}

    if rows := [{"name": name, "state": notices[name]} for name in sorted(notices.keys() - stored)]:
        async with source.engine.begin() as connection:
            await connection.execute(insert(table).values(checked_at=now_seconds()), rows)
            await connection.run_sync(require_restored, table, history_tables(source.tables).group)
