"""Recognizes a transaction that failed because of a conflict with a concurrent transaction (I4).

A conflict is SQLAlchemy's `StaleDataError`, a serialization failure, a deadlock, a busy SQLite file, or a statement
that a migration has outdated.
"""

from __future__ import annotations

from sqlalchemy.orm.exc import StaleDataError

from reliamq.database.faults import has_code, is_retriable
from reliamq.database.fence.dbapi import NO_SUCH_SAVEPOINT
from reliamq.database.safeguards.stale_plans import is_stale_plan

__all__ = ["is_conflict"]


def is_conflict(error: BaseException) -> bool:
    """Return whether a transaction failed only because of a concurrent transaction."""
    # MySQL's deadlock also removes the savepoints, and the failed rollback to one replaces the original error
    while has_code(error, NO_SUCH_SAVEPOINT) and error.__context__ is not None:
        error = error.__context__
    return isinstance(error, StaleDataError) or is_retriable(error) or is_stale_plan(error)
