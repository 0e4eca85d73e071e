"""Collects all tables of reliamq, for Alembic."""

from __future__ import annotations

from sqlalchemy import MetaData

from reliamq.idempotency import tables as idempotency
from reliamq.outbox.table import outbox_tables
from reliamq.settings import TableSettings
from reliamq.spi.arguments import need

__all__ = ["metadata_for"]


def metadata_for(tables: TableSettings) -> MetaData:
    """Return all tables of reliamq with a prefix and in a schema, for `target_metadata` of Alembic.

    tables: such as `app.settings.tables`.  Raises ConfigurationError if it is something else.
    """
    need(isinstance(tables, TableSettings), "metadata_for: tables", "app.settings.tables, or TableSettings(…)", tables)
    # Copies, because some programs give the two original collections to Alembic, which refuses to get a table twice
    copies = MetaData()
    for table in (*outbox_tables(tables).metadata.sorted_tables, *idempotency.metadata_for(tables).sorted_tables):
        table.to_metadata(copies)
    return copies
