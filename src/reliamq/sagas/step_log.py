"""Logs the mistakes in a saga's code that do not fail its steps."""

from __future__ import annotations

import logging

from reliamq.runtime.clock import Clock
from reliamq.runtime.log_throttle import LogThrottle
from reliamq.sagas.decision import Step
from reliamq.sagas.definition import Definition
from reliamq.sagas.timeouts import timeout_type

__all__ = ["StepLog"]

logger = logging.getLogger("reliamq.sagas")

CHANGED_FIELD = (
    "saga '%s', id %r: field %s does not read back equal from JSON, so later steps get another value than %s stored; "
    "declare its exact type, such as dict[int, bool] instead of dict, and assign only values of that type"
)
OVERWRITTEN_TIMEOUT = (
    "saga '%s', id %r: %s set timeout %s more than once in one step, and each call replaced the previous one; to keep "
    "them all, give each its own name with set_timeout(…, name=…)"
)


class StepLog:
    """Logs each mistake once a minute, because it recurs in every instance. The history has every occurrence."""

    def __init__(self, definition: Definition, clock: Clock) -> None:
        self._definition = definition
        self._throttle = LogThrottle(clock=clock)

    def write(self, saga_id: str, step: Step) -> None:
        name = self._definition.name
        for field in step.changed_fields:
            if self._throttle.admit((step.function_name, field)):
                logger.error(CHANGED_FIELD, name, saga_id, field, step.function_name)

        for key in step.overwritten:
            if self._throttle.admit((step.function_name, timeout_type(key, self._definition.timeouts))):
                logger.warning(OVERWRITTEN_TIMEOUT, name, saga_id, step.function_name, key)
