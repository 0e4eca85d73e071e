"""Wraps a scheduled function as a handler. Unlike a handler, the function need not accept the message."""

from __future__ import annotations

import inspect
import logging
import sys
import typing
from collections.abc import Callable, Sequence
from functools import wraps
from typing import Any

from reliamq.consuming.postponed import Postponed
from reliamq.handlers import Effects
from reliamq.handlers.connections import connection_classes, connection_name
from reliamq.handlers.functions import label_of
from reliamq.schedules.schedule import ON_TIME_SECONDS, Schedule, ScheduledRun
from reliamq.spi import Delivery, HandlerSignatureError
from reliamq.topics.tenant import TENANT_HEADER

__all__ = ["effects_for", "taking_the_run"]

logger = logging.getLogger("reliamq.schedules")

# The names of the parameters that are added to a scheduled function
RUN = "reliamq_run"
DELIVERY = "reliamq_delivery"

STARTUP_DELAY_SECONDS = 0.5
OTHER_EXPRESSION = (
    "schedule '%s': the run for %s does not match '%s'. Unless the expression or the zone has just changed, another "
    "service on this broker has a schedule with this name, and the two take each other's runs; give one another name=…"
)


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
    """Return a handler that calls a scheduled function, except for the queued runs that `missed=` skips."""
    hints = _hints(function)
    parameters = list(inspect.signature(function).parameters.values())
    run_name = next((parameter.name for parameter in parameters if hints.get(parameter.name) is ScheduledRun), RUN)
    added = {DELIVERY: Delivery, RUN: ScheduledRun} if run_name == RUN else {DELIVERY: Delivery}

    def is_wanted(arguments: dict[str, Any]) -> bool:
        """Remove the added arguments, and return whether to call the function."""
        run = arguments[run_name]
        delivery = arguments[DELIVERY]
        for name in added:
            del arguments[name]

        return schedule is None or _admit(schedule, run, delivery)

    def call(**arguments: Any) -> Any:
        return function(**arguments) if is_wanted(arguments) else None

    async def call_async(**arguments: Any) -> Any:
        return await function(**arguments) if is_wanted(arguments) else None

    handler: Callable[..., Any] = wraps(function)(call_async if inspect.iscoroutinefunction(function) else call)
    parameters += [inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY) for name in added]
    vars(handler)["__signature__"] = inspect.Signature(sorted(parameters, key=lambda parameter: parameter.kind))
    handler.__annotations__ = {**hints, **added}
    return handler


def _admit(schedule: Schedule, run: ScheduledRun, delivery: Delivery) -> bool:
    """Return whether a run happens. One that has begun is always retried, because it may be half done."""
    due_at = int(run.due_at.timestamp())
    if not schedule.times.includes(due_at):
        logger.warning(OTHER_EXPRESSION, run.schedule, run.due_at, schedule.times.expression)

    is_replay = delivery.message.only_group is not None
    if schedule.missed == "all" or is_replay or delivery.attempt > 1:
        return True

    backlog = schedule.backlogs[delivery.message.headers.get(TENANT_HEADER)]
    if schedule.is_starting and not backlog.observed_at:  # startup does not wait for the databases of tenants
        raise Postponed(STARTUP_DELAY_SECONDS, "the worker does not know yet whether a later run is due")
    if backlog.has_started(due_at):  # a rerun after a conflict counts no attempt
        return True

    if schedule.missed == "skip" and backlog.observed_at - due_at > ON_TIME_SECONDS:
        text = "schedule '%s': skipping the run for %s, because it is more than a minute late"
        logger.warning(text, run.schedule, run.due_at)
        return False
    if not backlog.admit(due_at):
        logger.info("schedule '%s': skipping the run for %s, because a later one is due", run.schedule, run.due_at)
        return False
    return True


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
