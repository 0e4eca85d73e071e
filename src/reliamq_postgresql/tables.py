"""The broker's tables. An application creates them at startup. For Alembic, use `metadata`."""

from sqlalchemy import BigInteger, Column, Engine, LargeBinary, MetaData, SmallInteger, Table, Text, make_url
from sqlalchemy.schema import CreateTable

__all__ = ["create_tables", "metadata"]

metadata = MetaData()
NAME = Text(collation="C")

# One row per partition: its last position, and the number of records ever appended. A publisher locks the row until
# it commits, so records become visible in the order of their positions.
Table(
    "reliamq_share",
    metadata,
    Column("topic", NAME, primary_key=True),
    Column("share", SmallInteger, primary_key=True),
    Column("last_position", BigInteger, nullable=False),
    Column("last_number", BigInteger, nullable=False),
)

# A position is the microsecond in which the record was stored, or slightly more, so it is not reused after a failover
# that lost records. The column `number` has no gaps, so that records can be counted by subtraction.
Table(
    "reliamq_record",
    metadata,
    Column("topic", NAME, primary_key=True),
    Column("share", SmallInteger, primary_key=True),
    Column("position", BigInteger, primary_key=True),
    Column("number", BigInteger, nullable=False),
    Column("key", LargeBinary),
    Column("attributes", Text, nullable=False),
    Column("body", LargeBinary, nullable=False),
)

Table(
    "reliamq_note",
    metadata,
    Column("place", NAME, primary_key=True),
    Column("revision", BigInteger, nullable=False),
    Column("content", LargeBinary, nullable=False),
)


def create_tables(engine: Engine) -> None:
    """Create the missing tables. Use this if the application's own role lacks the CREATE privilege."""
    with engine.begin() as connection:
        connection.exec_driver_sql(script())


def script() -> str:
    """Return one statement that creates the missing tables, and that processes may run concurrently."""
    dialect = make_url("postgresql+asyncpg://").get_dialect()()
    statements = ";".join(
        str(CreateTable(table, if_not_exists=True).compile(dialect=dialect)) for table in metadata.sorted_tables
    )

    # reliamq.database takes the same advisory lock to create its tables
    return f"DO $$ BEGIN PERFORM pg_advisory_xact_lock(7236832001); {statements}; END $$"
