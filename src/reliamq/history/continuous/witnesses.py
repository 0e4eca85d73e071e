"""Detects that another service's database has lost effects that were verified already, as it does in a restore.

A restore loses the latest commits. So each round remembers the newest row of each inbox and lease table, the *witness*,
and the next round checks that it still exists. The application's own database needs no witness, because its restore
also takes the progress back.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from typing import Any

from sqlalchemy import Table, select

from reliamq.database import now_seconds
from reliamq.history.evidence import DATABASE_ERRORS
from reliamq.history.sources import Source
from reliamq.idempotency.tables import lease, placed, processed
from reliamq.runtime.errors import summarize_error

__all__ = ["renew_witnesses"]

logger = logging.getLogger("reliamq.history")

TIMEOUT_SECONDS = 30.0

Witness = list[Any]  # the primary key of a row, followed by its `expires_at`


async def renew_witnesses(witnesses: dict[str, Witness], services: Sequence[Source]) -> Sequence[str]:
    """Replace the witnesses with the newest rows, and return the services that have lost an old one."""
    restored: dict[str, None] = {}

    for source in services:
        for defined in (processed, lease):
            name = f"{source.service}/{defined.name}"
            try:
                async with asyncio.timeout(TIMEOUT_SECONDS):
                    is_lost, newest = await _read(source, placed(defined, source.tables), witnesses.get(name))
            except DATABASE_ERRORS as error:  # the check itself reports it, and the old witness stays
                logger.debug("cannot read the newest row of %s: %s", name, summarize_error(error))
                continue

            witnesses.pop(name, None)
            if newest is not None:
                witnesses[name] = newest
            if is_lost:
                restored[str(source.service)] = None

    return list(restored)


async def _read(source: Source, table: Table, old: Witness | None) -> tuple[bool, Witness | None]:
    """Return whether the old witness is gone before its time, and the new witness."""
    key = list(table.primary_key)
    rows = select(*key, table.c.expires_at)
    if "done" in table.c:
        rows = rows.where(table.c.done)

    async with source.reading.connect() as connection:
        # The new one first, so that a restore between the two queries is noticed at least once
        newest = (await connection.execute(rows.order_by(table.c.expires_at.desc()).limit(1))).first()

        is_lost = False
        if old is not None:
            *values, expires_at = old
            same = rows.where(*(column == value for column, value in zip(key, values, strict=True)))
            exists, now = (await connection.execute(select(same.exists(), now_seconds()))).one()
            is_lost = not exists and float(now) < expires_at

    return is_lost, None if newest is None else list(newest)
