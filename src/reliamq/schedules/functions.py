"""Wraps a scheduled function as a handler. Unlike a handler, the function need not accept the message."""

from __future__ import annotations

import inspect
import logging
import typing
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import wraps
from typing import Any

from reliamq.consuming.postponed import Postponed
from reliamq.handlers import Effects
from reliamq.handlers.connections import connection_name
from reliamq.handlers.factories import NO_FACTORIES, Factories, Factory
from reliamq.handlers.functions import describe_unresolved, label_of, type_hints_of
from reliamq.handlers.hints import without_aliases
from reliamq.handlers.sessions import session_base
from reliamq.runtime.signatures import signature_of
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


def effects_for(
    function: Callable[..., Any], provided: Sequence[type] = (), factories: Factories = NO_FACTORIES
) -> Effects:
    """Return the safest `effects`: a transaction if a function or its factories take a session or connection."""
    try:
        parameters = signature_of(function).parameters.values()
        taken = list(_types_taken(parameters, typing.get_type_hints(function), dict(factories)))
    except Exception as error:  # string annotations are evaluated here, and may raise anything
        raise HandlerSignatureError(label_of(function), None, describe_unresolved(error)) from error

    # A connection or a subclass of a session that is provided, or that has a default, is the user's own
    injected = [hint for hint, is_required in taken if is_required and hint not in provided]
    if any(connection_name(hint) or session_base(hint) for hint in injected):
        return "transaction"
    return "transaction" if any(hint is not None and session_base(hint) is hint for hint, _ in taken) else "lease"


def taking_the_run(function: Callable[..., Any], schedule: Schedule | None = None) -> Callable[..., Any]:
    """Return a handler that calls a scheduled function, except for the queued runs that `missed=` skips."""
    hints = type_hints_of(function)
    parameters = list(signature_of(function).parameters.values())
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


def _types_taken(
    parameters: Iterable[inspect.Parameter], hints: Mapping[str, Any], unvisited: dict[type, Factory]
) -> Iterator[tuple[Any, bool]]:
    """Yield the type of each parameter, including those of factories, and whether the parameter is required."""
    for parameter in parameters:
        is_required = parameter.default is parameter.empty
        hint = without_aliases(hints.get(parameter.name)) if is_required else hints.get(parameter.name)
        yield hint, is_required

        if isinstance(hint, type) and (factory := unvisited.pop(hint, None)) is not None:
            yield from _types_taken(factory.parameters(), factory.type_hints(), unvisited)
