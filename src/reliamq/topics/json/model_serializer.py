"""The default serializer: pydantic models as JSON. Serialization fails if a round trip would lose data."""

from __future__ import annotations

import re
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from types import NoneType
from typing import Any, get_args
from uuid import UUID

from pydantic import AliasChoices, BaseModel, TypeAdapter, ValidationError
from pydantic.fields import FieldInfo
from pydantic_core import PydanticSerializationError, from_json

from reliamq.spi.messages import JSON
from reliamq.topics.json.decimals import Validate, with_exact_decimals
from reliamq.topics.models.round_trip import Traits, first_loss
from reliamq.topics.models.unions import UnionCheck

__all__ = ["NO_NAN", "JsonSerializer", "check_limits", "summarize_errors"]

# A value of one of these types is valid if its field declares that type. Other types may contain invalid values.
PLAIN_TYPES = frozenset({NoneType, bool, int, float, str, bytes, Decimal, UUID, date, datetime, time, timedelta})
MAX_CACHED_COMBINATIONS = 1000
ANY_NULL_COUNT = -1
MAX_DEPTH = 200
MAX_DIGITS = 4300
"""pydantic writes JSON that is nested deeper, or has longer integers, but does not parse it."""
NO_NAN = "JSON has no NaN and no infinity"
CAUSES_OF_LOSS = (
    f"{NO_NAN}; a secret is written as asterisks unless its field has a serializer; fields with exclude=True are "
    "omitted, and so are fields that only a subclass of the declared class has"
)


class JsonSerializer:
    """The default serializer, which converts instances of one model class to JSON and back.

    Args:
        model: The model class.
        checks_unions: Whether to apply `UnionCheck`. Sagas do not, because a refusal would stop running instances.
    """

    content_type = JSON

    __slots__ = (
        "_adapter",
        "_by_alias",
        "_fields",
        "_never_none",
        "_null_counts",
        "_to_json",
        "_traits",
        "_unions",
        "_validate",
        "model",
    )

    def __init__(self, model: type[BaseModel], *, checks_unions: bool = False) -> None:
        self.model = model
        self._by_alias = _writes_aliases(model)
        self._adapter: TypeAdapter[BaseModel] = TypeAdapter(model)
        self._fields = frozenset(model.model_fields)
        self._never_none = tuple(name for name, field in model.model_fields.items() if not _may_be_none(field))
        # For each verified combination of value types, how often "null" occurs in the JSON. A NaN would add one.
        self._null_counts: dict[tuple[type, ...], int] = {}
        self._traits: Traits | None = None
        self._unions = UnionCheck(model) if checks_unions else None
        self._validate: Validate = self._validate_first

    @property
    def writes_aliases(self) -> bool:
        """Whether the JSON uses field aliases instead of field names."""
        return bool(self._by_alias or self.model.model_config.get("serialize_by_alias"))

    def serialize(self, model: BaseModel) -> bytes:
        """Return JSON that `deserialize` accepts.

        Raises:
            ValueError: A field is invalid, or would not survive a round trip. The error names it.
        """
        types = tuple(map(type, model.__dict__.values()))

        # Both the adapter's dump_json and warnings="error" take twice as long as this path. Models with only plain
        # values are therefore verified once for each combination of value types.
        nulls = self._null_counts.get(types)
        if nulls is not None:
            body = self._to_json(model, by_alias=self._by_alias, warnings=False)
            if nulls == ANY_NULL_COUNT or body.count(b"null") == nulls:
                if len(body) > MAX_DIGITS and _may_have_long_number(body):
                    _check_parsable(body)
                return body

        return self._serialize_if_lossless(model, types) or self._serialize_and_verify(model)

    def _serialize_if_lossless(self, model: BaseModel, types: tuple[type, ...]) -> bytes | None:
        """Return the JSON, or None if only a round trip can rule out a loss. `types` has the class of each value."""
        values = model.__dict__
        if self._traits is None:  # deferred, because a model may refer to classes that are declared after its topic
            self._traits = Traits(self._adapter.core_schema)
            self._to_json = self._adapter.serializer.to_json

        traits = self._traits
        plain = PLAIN_TYPES.issuperset(types)
        may_hold_subclass = not plain and any(cls.__subclasses__() for cls in traits.classes)
        if may_hold_subclass or not traits.plain or not self._fields <= values.keys():
            return None

        try:
            body = self._to_json(model, by_alias=self._by_alias, warnings="error")
        except PydanticSerializationError:
            return None

        # Without a warning, pydantic writes null for NaN, and for None in a field of any type.
        nulls = body.count(b"null")
        if nulls and any(values[name] is None for name in self._never_none):
            return None
        if traits.floats and nulls != (types.count(NoneType) if plain else 0):
            return None

        if _may_have_long_number(body) or (traits.unbounded and _may_be_too_deep(body)):
            _check_parsable(body)

        if plain and len(self._null_counts) < MAX_CACHED_COMBINATIONS:
            self._null_counts[types] = types.count(NoneType) if float in types else ANY_NULL_COUNT
        return body

    def _serialize_and_verify(self, model: BaseModel) -> bytes:
        """Return JSON that has been read back and compared with the model.

        Raises:
            ValueError: The JSON is invalid, or data was lost.
        """
        errors: list[ValueError] = []
        for round_trip in (False, True):  # True omits computed fields, and writes Json fields as strings
            body = self._adapter.dump_json(model, by_alias=self._by_alias, round_trip=round_trip, warnings="none")
            if _may_be_too_deep(body):
                _check_parsable(body)

            try:
                received = self.deserialize(body)
                lost = first_loss(model, received)
            except ValueError as error:
                errors.append(ValueError(f"{error} ({NO_NAN})") if b"null" in body else error)
                continue

            if self._unions is not None:
                self._unions.check(model, received)
            if lost is None:
                return body
            errors.append(ValueError(f"field '{lost}' would not arrive unchanged: {CAUSES_OF_LOSS}"))
        raise errors[0]

    def deserialize(self, body: bytes) -> BaseModel:
        """Read a model from JSON, accepting both field names and aliases.

        Raises:
            ValueError: The JSON is invalid. The error names the first invalid field.
        """
        try:
            return self._validate(body)
        except ValidationError as error:
            raise ValueError(summarize_errors(error)) from error

    def _validate_first(self, body: bytes) -> BaseModel:
        """Build the validation function on first use, when the model's forward references can be resolved."""
        validate_json = self._adapter.validator.validate_json

        def validate(body: bytes) -> Any:
            return validate_json(body, by_alias=True, by_name=True)

        self._validate = with_exact_decimals(validate, self._adapter.core_schema)
        return self._validate(body)


def check_limits(body: bytes) -> None:
    """Raise ValueError if JSON is nested too deeply for pydantic's parser, or has too long a number."""
    if _may_be_too_deep(body) or _may_have_long_number(body):
        _check_parsable(body)


def _may_be_too_deep(body: bytes) -> bool:
    return len(body) > 2 * MAX_DEPTH and body.count(b"{") + body.count(b"[") > MAX_DEPTH


def _may_have_long_number(body: bytes) -> bool:
    """Sample the body, because a full scan would take longer than serializing it."""
    return len(body) > MAX_DIGITS and re.search(rb"\d{20}", body[:: MAX_DIGITS // 20]) is not None


def _check_parsable(body: bytes) -> None:
    try:
        from_json(body)
    except ValueError as error:
        is_too_deep = "recursion limit" in str(error)
        cause = f"it is nested too deeply (the limit is {MAX_DEPTH} levels)" if is_too_deep else str(error)
        raise ValueError(f"consumers could not parse its JSON: {cause}") from error


def summarize_errors(error: ValidationError, prefix: tuple[str | int, ...] = ()) -> str:
    """Describe the first invalid field, without its value. `prefix` is the path of what was validated."""
    errors = error.errors(include_url=False, include_input=False)
    first = errors[0]
    field = ".".join(str(part) for part in (*prefix, *first["loc"])) or "(whole body)"
    more = f" (and {len(errors) - 1} more)" if len(errors) > 1 else ""
    return f"field '{field}': {first['msg']}{more}"


def _may_be_none(field: FieldInfo) -> bool:
    return field.annotation in (Any, object, None, NoneType) or NoneType in get_args(field.annotation)


def _writes_aliases(model: type[BaseModel]) -> bool | None:
    """Return True if the JSON must use aliases instead of field names, or None to let the model's settings decide."""
    config = model.model_config
    fields = model.model_fields
    reads_names = any(config.get(option) for option in ("serialize_by_alias", "populate_by_name", "validate_by_name"))

    for name, field in fields.items():
        alias = field.validation_alias or name
        choices = alias.choices if isinstance(alias, AliasChoices) else [alias]

        # `deserialize` also accepts the field's name, but other consumers may not.
        by_alias_only = name not in choices and field.serialization_alias in choices
        if field.is_required() and by_alias_only and not reads_names:
            return True

        # The alias of this field is the name of another field.
        if any(choice in fields for choice in choices if isinstance(choice, str) and choice != name):
            return True
    return None
