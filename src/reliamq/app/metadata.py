"""Collects all tables of reliamq, for Alembic."""

from __future__ import annotations

from sqlalchemy import MetaData

from reliamq.app.features import feature_metadata
from reliamq.idempotency import tables as idempotency
from reliamq.outbox.table import outbox_tables
from reliamq.settings import TableSettings
from reliamq.spi.arguments import need

__all__ = ["metadata_for"]


def metadata_for(tables: TableSettings) -> MetaData:
    """Return all tables of reliamq with a prefix and a schema, for Alembic's `target_metadata`.

    Args:
        tables: The prefix and the schema, such as `app.settings.tables`.

    Raises:
        ConfigurationError: `tables` is not a `TableSettings`.
    """
    need(isinstance(tables, TableSettings), "metadata_for: tables", "app.settings.tables, or TableSettings(…)", tables)

    # Copy the tables, because some programs also pass the two original collections to Alembic, which rejects duplicates
    copies = MetaData()
    for metadata in (outbox_tables(tables).metadata, idempotency.metadata_for(tables), *feature_metadata(tables)):
        for table in metadata.sorted_tables:
            table.to_metadata(copies)
    return copies
