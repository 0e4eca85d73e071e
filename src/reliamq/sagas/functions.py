"""Checks the signature of a saga's function, and reads its message types from it."""

from __future__ import annotations

import inspect
import types
import typing
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from reliamq.handlers.functions import check_runs, label_of, type_hints_of
from reliamq.runtime.signatures import signature_of
from reliamq.spi import HandlerSignatureError

__all__ = ["message_models_of"]

NO_ASYNC = (
    "is an async def, but a saga's functions do no I/O, because they run while the instance is locked; make it a plain "
    "def, and send a message to a handler that does the I/O, with call=… for an external system"
)


def message_models_of(function: Callable[..., Any], others: Mapping[str, type]) -> Sequence[type]:
    """Return the classes in the annotation of a function's first parameter, which may be a union.

    Args:
        function: The user's function.
        others: The class of each argument after the message, by the name to suggest for its parameter.

    Raises:
        HandlerSignatureError: The function does not take exactly these arguments, or is not a plain `def`.
    """
    label = label_of(function)
    check_runs(label, function)
    if inspect.iscoroutinefunction(function):
        raise HandlerSignatureError(label, None, NO_ASYNC)

    expected = ", ".join(["message", *(f"{name}: {kind.__name__}" for name, kind in others.items())])
    parameters = list(signature_of(function).parameters.values())
    is_positional = all(parameter.kind <= parameter.POSITIONAL_OR_KEYWORD for parameter in parameters)
    if len(parameters) != 1 + len(others) or not is_positional:
        raise HandlerSignatureError(label, None, f"must take exactly these positional parameters: ({expected})")

    hints = type_hints_of(function)
    for parameter, kind in zip(parameters[1:], others.values(), strict=True):
        hint = hints.get(parameter.name, Any)
        if hint is not Any and hint not in kind.__mro__:
            raise HandlerSignatureError(label, parameter.name, f"has the wrong type; the parameters are ({expected})")

    first = parameters[0].name
    hint = hints.get(first, Any)
    models = typing.get_args(hint) if typing.get_origin(hint) in (typing.Union, types.UnionType) else (hint,)
    if not all(isinstance(model, type) and model is not Any for model in models):
        raise HandlerSignatureError(label, first, "must be annotated with the class of its message, or a union of such")
    return models
