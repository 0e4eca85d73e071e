"""A table's name as a string in SQL."""

from __future__ import annotations

from sqlalchemy import MetaData, Table, create_engine, select

from reliamq.database import name_of


def test_the_statement_cache_distinguishes_tables_and_follows_the_schema_map() -> None:
    tables = [Table("a", MetaData()), Table("b", MetaData()), Table("a", MetaData(), schema="shop")]
    engine = create_engine("sqlite://")

    with engine.connect() as connection:
        assert [connection.scalar(select(name_of(table).label("name"))) for table in tables] == ["a", "b", "shop.a"]

        for tenant in ("north", "south"):
            connection.execution_options(schema_translate_map={None: tenant})
            assert connection.scalar(select(name_of(tables[0]).label("name"))) == f"{tenant}.a"
    engine.dispose()
