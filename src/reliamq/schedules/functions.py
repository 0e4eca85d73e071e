"""Wraps a scheduled function as a handler. Unlike a handler, the function need not accept the message."""

from __future__ import annotations

import inspect
import logging
import sys
import typing
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import wraps
from typing import Any

from reliamq.handlers import Effects
from reliamq.handlers.connections import connection_classes, connection_name
from reliamq.handlers.functions import label_of
from reliamq.schedules.schedule import Schedule, ScheduledRun
from reliamq.spi import Delivery, HandlerSignatureError

__all__ = ["effects_for", "taking_the_run"]

logger = logging.getLogger("reliamq.schedules")

# The names of the parameters that are added to a scheduled function
RUN = "reliamq_run"
DELIVERY = "reliamq_delivery"


def effects_for(function: Callable[..., Any], provided: Sequence[type] = ()) -> Effects:
    """Return the safest `effects` for a function: a transaction if it takes a session or connection, else a lease."""
    if _takes_connection(function, provided):
        return "transaction"
    if "sqlalchemy.orm" not in sys.modules:  # a function with a session has loaded it
        return "lease"

    from sqlalchemy.ext.asyncio import AsyncSession
    from sqlalchemy.orm import Session

    return "transaction" if _takes(function, AsyncSession, Session) else "lease"


def taking_the_run(function: Callable[..., Any], schedule: Schedule | None = None) -> Callable[..., Any]:
    """Return a handler that calls a scheduled function, except for runs that have piled up behind a slow run."""
    hints = _hints(function)
    parameters = list(inspect.signature(function).parameters.values())
    run_name = next((parameter.name for parameter in parameters if hints.get(parameter.name) is ScheduledRun), RUN)
    added = {DELIVERY: Delivery, RUN: ScheduledRun} if run_name == RUN else {DELIVERY: Delivery}

    @contextmanager
    def running(arguments: dict[str, Any]) -> Iterator[bool]:
        """Remove the added arguments, and yield whether to call the function."""
        run = arguments[run_name]
        is_replay = arguments[DELIVERY].message.only_group is not None
        for name in added:
            del arguments[name]

        due_at = int(run.due_at.timestamp())
        if schedule is None or schedule.missed == "all" or is_replay:
            yield True
        elif schedule.backlog.is_superseded(due_at):
            logger.info("schedule '%s': skipping the run for %s, because a later one is due", run.schedule, run.due_at)
            yield False
        else:
            with schedule.backlog.running(due_at):
                yield True

    def call(**arguments: Any) -> Any:
        with running(arguments) as is_wanted:
            return function(**arguments) if is_wanted else None

    async def call_async(**arguments: Any) -> Any:
        with running(arguments) as is_wanted:
            return await function(**arguments) if is_wanted else None

    handler: Callable[..., Any] = wraps(function)(call_async if inspect.iscoroutinefunction(function) else call)
    parameters += [inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY) for name in added]
    vars(handler)["__signature__"] = inspect.Signature(sorted(parameters, key=lambda parameter: parameter.kind))
    handler.__annotations__ = {**hints, **added}
    return handler


def _takes_connection(function: Callable[..., Any], provided: Sequence[type]) -> bool:
    """Return whether a function needs a native connection from reliamq, as opposed to one of the user's own."""
    if not connection_classes():
        return False

    hints = _hints(function)
    parameters = inspect.signature(function).parameters.values()
    required = [hints.get(parameter.name) for parameter in parameters if parameter.default is parameter.empty]
    return any(connection_name(hint) and hint not in provided for hint in required)


def _takes(function: Callable[..., Any], *kinds: type) -> bool:
    return any(hint is kind for name, hint in _hints(function).items() if name != "return" for kind in kinds)


def _hints(function: Callable[..., Any]) -> dict[str, Any]:
    try:
        return typing.get_type_hints(function)
    except Exception as error:  # string annotations are evaluated here, and may raise anything
        fault = f"has an annotation that cannot be resolved where it stands: {type(error).__name__}: {error}"
        raise HandlerSignatureError(label_of(function), None, fault) from error
