"""Keeps a dropped follow-up from running when its sender is restored and sends it again (I7).

Workers do not read the events of drops, so the id is added to the group's inbox. A second row, with a reserved type,
says that the message had no effect. Both are written after the dead letter is gone, because they would make the group
skip its replay.
"""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import Collection, Sequence
from functools import partial
from hashlib import sha256

from reliamq.history.context import HistoryContext
from reliamq.history.storage.sources import Source, prepared_source
from reliamq.history.tracking.reader import DATABASE_ERRORS, ServiceReader
from reliamq.idempotency.statements import insert_id, row_of
from reliamq.idempotency.tables import placed, processed
from reliamq.idempotency.versions import retry_on_conflict
from reliamq.parts.identity import is_derived_id
from reliamq.parts.paging import pages_of
from reliamq.runtime.errors import summarize_error
from reliamq.spi import DeadLetterRecord, ProcessedId
from reliamq.stores import Databases
from reliamq.stores.history_tables import Evidence, Inbox

__all__ = ["find_dropped", "suppress_copies"]

logger = logging.getLogger("reliamq.history")

PAGE_SIZE = 500
TIMEOUT_SECONDS = 4.0
"""For each page. With the recording of the drop, it stays within the timeout of the Django admin."""
MAY_RETURN = "dropped follow-up messages can run again if their sender's database is restored, because %s"
NO_INBOX = "group '{}' has no transactional handler for them in this application's database"


async def suppress_copies(context: HistoryContext, records: Sequence[DeadLetterRecord]) -> None:
    """Add the ids of dropped follow-ups to the inboxes of their groups. Log a warning where that is impossible."""
    databases = context.databases()
    ids_by_inbox = defaultdict[tuple[str | None, Inbox], set[str]](set)
    for record in records:
        message = record.message
        for tenant in databases.owners_of(message):
            ids_by_inbox[tenant, Inbox(Evidence.INBOX, message.topic, record.group, message.type)].add(message.id)

    async with databases:
        for (tenant, inbox), ids in ids_by_inbox.items():
            try:
                if not databases.has_outbox or not await _suppress(databases, tenant, inbox, sorted(ids)):
                    logger.warning(MAY_RETURN, NO_INBOX.format(inbox.group))
            except DATABASE_ERRORS as error:  # the dead letters are gone, so the drop cannot be retried
                logger.warning(MAY_RETURN, f"their ids cannot be added to the inbox: {summarize_error(error)}")
                if isinstance(error, TimeoutError):  # every inbox on a frozen server would take as long
                    return


async def _suppress(databases: Databases, tenant: str | None, inbox: Inbox, ids: Sequence[str]) -> bool:
    """Add ids to an inbox, for the window of its workers. Return False if the database has no such inbox."""
    async with asyncio.timeout(TIMEOUT_SECONDS):
        source = await prepared_source(databases, tenant)
        reader = ServiceReader(source)
        await reader.load()

    handler = reader.groups.of(inbox.topic, inbox.group).handlers.get(inbox.message_type)
    if handler is None or handler.evidence is not inbox.evidence:
        return False

    for page in pages_of(ids, PAGE_SIZE):
        async with asyncio.timeout(TIMEOUT_SECONDS):
            handled = await reader.processed(*inbox, page)
            if new := [message_id for message_id in page if message_id not in handled]:
                await retry_on_conflict(partial(_insert, source, inbox, new, handler.evidence_seconds))
    return True


async def _insert(source: Source, inbox: Inbox, ids: Sequence[str], keep: float) -> None:
    rows = [
        row_of(ProcessedId(inbox.topic, inbox.group, message_type, message_id), keep)
        for message_type in (inbox.message_type, _marker_type(inbox.message_type))
        for message_id in ids
    ]
    async with source.engine.begin() as connection:
        await connection.execute(insert_id(placed(processed, source.tables)), rows)


async def find_dropped(reader: ServiceReader, inbox: Inbox, ids: Collection[str]) -> Collection[str]:
    """Return those of the processed `ids` that a drop has added to an inbox."""
    if inbox.evidence is not Evidence.INBOX or not any(map(is_derived_id, ids)):
        return ()

    marker_type = _marker_type(inbox.message_type)
    if not await reader.has_processed_any(inbox.topic, inbox.group, marker_type):  # cheaper than looking up each id
        return ()
    return await reader.processed(inbox.evidence, inbox.topic, inbox.group, marker_type, list(ids))


def _marker_type(message_type: str) -> str:
    return f"reliamq.dropped-id.{sha256(message_type.encode()).hexdigest()[:16]}"
