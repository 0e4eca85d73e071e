"""A check that the decorators of an application and of a router share."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps

__all__ = ["explaining_missing_effects"]


def explaining_missing_effects[**P, R](method: Callable[P, R]) -> Callable[P, R]:
    """Raise a TypeError that lists the choices if `effects` is missing. Type checkers still require it."""

    @wraps(method)
    def checked(*arguments: P.args, **options: P.kwargs) -> R:
        if "effects" not in options:
            raise TypeError(
                'handler() needs effects=, which decides how duplicates are prevented: "transaction" if the handler '
                'writes to the database, "lease" if it calls an external system, or "repeatable" if it is idempotent'
            )
        return method(*arguments, **options)

    return checked
