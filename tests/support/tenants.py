"""A message type and an SQL helper for tests that inspect databases."""

from __future__ import annotations

from typing import Any

from pydantic import BaseModel
from sqlalchemy import text

from reliamq.database import open_engine


class Order(BaseModel):
    account: str = "a"
    number: int


async def sql(url: str, *statements: str) -> list[Any]:
    """Run statements in one transaction, and return the first column of the last one's rows."""
    async with open_engine(url) as engine, engine.begin() as connection:
        results = [await connection.execute(text(statement)) for statement in statements]
        return list(results[-1].scalars()) if results[-1].returns_rows else []
