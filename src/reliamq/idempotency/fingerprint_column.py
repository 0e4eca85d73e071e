"""The inbox's column `fingerprint`. A table from an earlier release lacks it, and must keep working without it."""

from __future__ import annotations

import logging
import re
import time
from dataclasses import replace
from math import inf

from sqlalchemy import Table

from reliamq.handlers.fingerprints import fingerprint_in
from reliamq.spi import EffectBusy, ProcessedId

__all__ = ["ADD_COLUMN", "FingerprintColumn"]

logger = logging.getLogger("reliamq.idempotency")

ADD_COLUMN = "ALTER TABLE {table} ADD COLUMN fingerprint INTEGER"
RETRY_SECONDS = 600.0
NAMES_COLUMN = re.compile(r"takes no processed ids: .*\bfingerprint\b")  # in any language of the server
CHECK_IS_OFF = (
    "the check for reused message ids is off, so a different message with a known id is discarded without a report; "
    "apply your Alembic or Django migrations, or run this (for each tenant, if any): %s"
)


class FingerprintColumn:
    """Learns from failed inserts that a table lacks the column. A migration or a restore can change that any time."""

    def __init__(self, table: Table) -> None:
        self._table = table
        self._missing_until = -inf

    def storable(self, identity: ProcessedId) -> ProcessedId:
        """Return a processed id, without its fingerprint if the table cannot store that."""
        return replace(identity) if time.monotonic() < self._missing_until else identity

    def note_failure(self, identity: ProcessedId, error: EffectBusy) -> bool:
        """Return whether the insert of a processed id has failed because the column is missing."""
        if fingerprint_in(identity) is None or not NAMES_COLUMN.search(str(error)):
            return False

        if self._missing_until == -inf:
            logger.warning(CHECK_IS_OFF, ADD_COLUMN.format(table=self._table.fullname))
        self._missing_until = time.monotonic() + RETRY_SECONDS
        return True
