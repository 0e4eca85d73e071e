"""The tables of sagas. Times are seconds since the Unix epoch by the database clock."""

from __future__ import annotations

from functools import cache

from sqlalchemy import Boolean, Column, Double, Index, Integer, MetaData, String, Table, Text
from sqlalchemy.dialects.mysql import LONGTEXT

from reliamq.database import BY_BYTES, MYSQL, renamed
from reliamq.sagas.records import MAX_ID_CHARACTERS
from reliamq.settings import DEFAULT_TABLES, TableSettings

__all__ = ["SagaTables", "saga_tables"]

LARGE_TEXT = Text().with_variant(LONGTEXT(), *MYSQL)

_metadata = MetaData()

Table(
    "reliamq_saga",
    _metadata,
    Column("name", String(150), primary_key=True),
    Column("id", String(MAX_ID_CHARACTERS), primary_key=True),
    Column("state", LARGE_TEXT, nullable=False),
    Column("version", Integer, nullable=False),
    Column("timeouts", LARGE_TEXT, nullable=False),
    Column("steps", Integer, nullable=False),
    Column("is_completed", Boolean, nullable=False),
    Column("started_at", Double, nullable=False),
    Column("updated_at", Double, nullable=False),
    Column("completed_at", Double),
    Index("reliamq_saga_open", "name", "is_completed", "started_at", "id"),
    Index("reliamq_saga_expiry", "name", "completed_at"),
    **BY_BYTES,
)

Table(
    "reliamq_saga_step",
    _metadata,
    Column("name", String(150), primary_key=True),
    Column("id", String(MAX_ID_CHARACTERS), primary_key=True),
    Column("step", Integer, primary_key=True, autoincrement=False),
    Column("happened_at", Double, nullable=False),
    Column("outcome", String(20), nullable=False),
    Column("function_name", Text),
    Column("topic", String(150), nullable=False),
    Column("message_type", String(255), nullable=False),
    Column("message_id", String(200), nullable=False),
    Column("sent", LARGE_TEXT, nullable=False),
    Column("detail", Text),
    **BY_BYTES,
)


class SagaTables:
    """The saga tables with the prefix and schema in `settings`.

    Attributes:
        instance: One row for each instance; see `reliamq.sagas.records.InstanceRecord`. `name` is the saga's name, and
            `load_timeouts` reads `timeouts`. `is_completed` says whether `completed_at` is set, because only an
            equality lets every database read open instances from an index in the order of `started_at, id`.
        step: The history: one row for each committed message, numbered from 1. `outcome` is an `Outcome`.
            `message_id` is the id that the broker has, and `message_type` of a timeout is that of the timeout's model.
            `sent` is a JSON list of objects with `topic`, `type` and `id`. `detail` names the timeouts that were set,
            replaced, cancelled or skipped, and the problems of the step. It never quotes the state or a body.
    """

    def __init__(self, settings: TableSettings) -> None:
        is_default = settings == DEFAULT_TABLES
        self.metadata = _metadata if is_default else renamed(_metadata, settings.prefix, settings.schema)

        by_name = {table.name.removeprefix(settings.prefix): table for table in self.metadata.sorted_tables}
        self.instance = by_name["saga"]
        self.step = by_name["saga_step"]


@cache  # statements are cached per `SagaTables` instance
def saga_tables(settings: TableSettings) -> SagaTables:
    """Return the saga tables for these settings."""
    return SagaTables(settings)
