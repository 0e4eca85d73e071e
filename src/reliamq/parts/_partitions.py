"""Makes `partitions` the name of the partition count on every broker.

Some backends released this setting as `lanes` or `shares`. The field of their settings class keeps that name, and both
spellings are accepted as input.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from pydantic import BaseModel, ModelWrapValidatorHandler, ValidationError, model_validator
from pydantic_core import InitErrorDetails, PydanticCustomError

PARTITIONS = "partitions"
OLD_SPELLINGS = ("lanes", "shares")


def partitions_alias(field: str) -> Any:
    """Return a model validator that accepts `partitions` in place of `field`.

    Assign it to a private attribute of a settings class. Its errors name the spelling that the user wrote. It has no
    effect on a subclass that defines its own field `partitions`.
    """

    def validate(model: type[BaseModel], values: object, handler: ModelWrapValidatorHandler[BaseModel]) -> BaseModel:
        if not isinstance(values, Mapping) or PARTITIONS not in values or PARTITIONS in model.model_fields:
            return handler(values)

        renamed = dict(values)
        count = renamed.pop(PARTITIONS)

        # Compare as text, because URLs and environment variables supply strings
        if str(renamed.setdefault(field, count)) != str(count):
            message = f"conflicts with '{field}', an older name of the same setting; remove '{field}'"
            raise _validation_error(model, [_detail("conflicting_alias", (PARTITIONS,), message)])

        try:
            return handler(renamed)
        except ValidationError as error:
            details = [
                _detail(item["type"], (PARTITIONS,) if item["loc"] == (field,) else item["loc"], item["msg"])
                for item in error.errors()
            ]
            raise _validation_error(model, details) from error

    method: Any = classmethod(validate)  # pydantic's annotations do not accept a classmethod object
    return model_validator(mode="wrap")(method)


def without_overridden_spelling(values: Mapping[str, object], overrides: Mapping[str, object]) -> dict[str, object]:
    """Return `values` without the partition count if `overrides` sets it under another name.

    Call this before merging two sources of settings, so that their precedence does not depend on the spelling.

    Args:
        values: A backend's settings from the source with the lower precedence.
        overrides: The same backend's settings from the source with the higher precedence.
    """
    overridden: set[str] = set()
    if PARTITIONS in overrides:
        overridden.update(OLD_SPELLINGS)
    if any(name in overrides for name in OLD_SPELLINGS):
        overridden.add(PARTITIONS)

    return {name: value for name, value in values.items() if name not in overridden}


def _detail(kind: str, location: tuple[int | str, ...], message: str) -> InitErrorDetails:
    return InitErrorDetails(type=PydanticCustomError(kind, message), loc=location, input=None)


def _validation_error(model: type[BaseModel], details: list[InitErrorDetails]) -> ValidationError:
    return ValidationError.from_exception_data(model.__name__, details, hide_input=True)
