"""Applies the functions of `reliamq.Reliamq.redact_errors` to error text before it is stored."""

from __future__ import annotations

import inspect
import logging
from collections.abc import Callable, Sequence

from reliamq.telemetry.errors import storable

__all__ = ["Redact", "Redactor"]

logger = logging.getLogger("reliamq.app")
Redact = Callable[[str], str]
PLACEHOLDER = "[error text omitted: the redact_errors function failed]"
FAILED = "redact_errors function %s %s; storing a placeholder instead of the error text"


class Redactor:
    """Passes a text through each function in turn. If one fails, the result is a placeholder."""

    def __init__(self, functions: Sequence[Redact] = ()) -> None:
        self._functions = tuple(functions)

    def __call__(self, text: str) -> str:
        """Return the text to store."""
        for function in self._functions:
            name = getattr(function, "__qualname__", type(function).__qualname__)
            try:
                result: object = function(text)
            except (Exception, SystemExit) as error:  # only its class is logged, because it may quote the text
                logger.warning(FAILED, name, f"raised {type(error).__qualname__}")
                return PLACEHOLDER

            if not isinstance(result, str):
                if inspect.iscoroutine(result):
                    result.close()
                logger.warning(FAILED, name, f"returned {type(result).__qualname__} instead of str")
                return PLACEHOLDER
            text = storable(result)

        return text
