"""The tables of the broker.  An application creates them when it starts.  For Alembic, use `metadata`."""

from sqlalchemy import BigInteger, Column, Engine, LargeBinary, MetaData, SmallInteger, Table, Text, make_url
from sqlalchemy.schema import CreateTable

__all__ = ["create_tables", "metadata"]

metadata = MetaData()
NAME = Text(collation="C")

# One row for each share: its last position, and how many records it ever had.  A publisher locks the row until its
# commit, so records become visible in the order of their positions.
Table(
    "reliamq_share",
    metadata,
    Column("topic", NAME, primary_key=True),
    Column("share", SmallInteger, primary_key=True),
    Column("last_position", BigInteger, nullable=False),
    Column("last_number", BigInteger, nullable=False),
)
# A position is the microsecond in which the record was stored, or a little more.  So it is not used again after a
# failover that lost records.  The numbers have no gaps, so that records can be counted by a subtraction.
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
    """Create the tables that are missing, for applications whose own user may not create any."""
    with engine.begin() as connection:
        connection.exec_driver_sql(script())


def script() -> str:
    """Return one statement that creates the missing tables, also while other processes do the same."""
    creating = (CreateTable(table, if_not_exists=True) for table in metadata.sorted_tables)
    dialect = make_url("postgresql+asyncpg://").get_dialect()()
    statements = ";".join(str(one.compile(dialect=dialect)) for one in creating)
    # The lock is the one under which reliamq.database creates its tables
    return f"DO $$ BEGIN PERFORM pg_advisory_xact_lock(7236832001); {statements}; END $$"
