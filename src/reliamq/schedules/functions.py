"""Makes a handler of a scheduled function, which need not take the message that a handler must take."""

from __future__ import annotations

import inspect
import sys
import typing
from collections.abc import Callable
from functools import wraps
from typing import Any

from reliamq.handlers import Effects
from reliamq.handlers.functions import label_of
from reliamq.schedules.schedule import ScheduledRun
from reliamq.spi import HandlerSignatureError

__all__ = ["effects_for", "taking_the_run"]

RUN = "reliamq_run"
"""The name of the parameter that is added for the run."""


def effects_for(function: Callable[..., Any]) -> Effects:
    """Return the safest effects that a function can have: a transaction if it takes a session, or else a lease."""
    if "sqlalchemy.orm" not in sys.modules:  # a function with a session has loaded it
        return "lease"
    from sqlalchemy.ext.asyncio import AsyncSession
    from sqlalchemy.orm import Session

    return "transaction" if _takes(function, AsyncSession, Session) else "lease"


def taking_the_run(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return the function if it has a parameter for the run, or else a function around it that has one."""
    if _takes(function, ScheduledRun):
        return function

    def call(**arguments: Any) -> Any:
        del arguments[RUN]
        return function(**arguments)

    async def call_async(**arguments: Any) -> Any:
        return await call(**arguments)

    handler: Callable[..., Any] = wraps(function)(call_async if inspect.iscoroutinefunction(function) else call)
    parameters = [
        *inspect.signature(function).parameters.values(),
        inspect.Parameter(RUN, inspect.Parameter.KEYWORD_ONLY),
    ]
    vars(handler)["__signature__"] = inspect.Signature(sorted(parameters, key=lambda one: one.kind))
    handler.__annotations__ = {**_hints(function), RUN: ScheduledRun}
    return handler


def _takes(function: Callable[..., Any], *kinds: type) -> bool:
    return any(hint is kind for name, hint in _hints(function).items() if name != "return" for kind in kinds)


def _hints(function: Callable[..., Any]) -> dict[str, Any]:
    try:
        return typing.get_type_hints(function)
    except Exception as error:  # an annotation that is text is evaluated here, and may raise anything
        fault = f"has an annotation that cannot be resolved where it stands: {type(error).__name__}: {error}"
        raise HandlerSignatureError(label_of(function), None, fault) from error
