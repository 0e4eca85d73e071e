"""Logs the mistakes in a saga's code that do not fail its steps."""

from __future__ import annotations

import logging
from math import inf

from reliamq.runtime.clock import Clock
from reliamq.sagas.decision import Step
from reliamq.sagas.definition import Definition
from reliamq.sagas.timeouts import timeout_type

__all__ = ["StepLog"]

logger = logging.getLogger("reliamq.sagas")

INTERVAL_SECONDS = 60.0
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
        self._clock = clock
        self._logged_at: dict[tuple[str | None, str], float] = {}

    def write(self, saga_id: str, step: Step) -> None:
        name = self._definition.name
        for field in step.changed_fields:
            if self._should_log(step, field):
                logger.error(CHANGED_FIELD, name, saga_id, field, step.function_name)

        for key in step.overwritten:
            if self._should_log(step, timeout_type(key, self._definition.timeouts)):
                logger.warning(OVERWRITTEN_TIMEOUT, name, saga_id, step.function_name, key)

    def _should_log(self, step: Step, subject: str) -> bool:
        now = self._clock.monotonic()
        if now - self._logged_at.get((step.function_name, subject), -inf) < INTERVAL_SECONDS:
            return False

        self._logged_at[step.function_name, subject] = now
        return True
