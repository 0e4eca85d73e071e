"""Writes the pydantic models of messages as JSON, and reads them.  Writing fails if reading would lose something."""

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

from reliamq.spi.arguments import need
from reliamq.spi.messages import JSON
from reliamq.topics.decimals import Validate, with_exact_decimals
from reliamq.topics.round_trip import Traits, first_loss

__all__ = ["JsonSerializer", "check_type", "type_name"]

TYPE_CHARACTERS = 255  # the width of the outbox column
# A value of one of these types is right if its field declares the type.  Other types may hold values that are wrong.
PLAIN_TYPES = frozenset({NoneType, bool, int, float, str, bytes, Decimal, UUID, date, datetime, time, timedelta})
MOST_COMBINATIONS, ANY_NUMBER = 1000, -1
MAX_DEPTH = 200
MAX_DIGITS = 4300
"""pydantic writes JSON that is nested deeper, or has longer integers, but does not parse it."""
NO_NAN = "JSON has no NaN and no infinity"
LOSSES = (
    f"{NO_NAN}; a secret is written as asterisks, unless its field has a serializer; a field with exclude=True is left "
    "out, and so is what only a subclass of a field's class has"
)


def type_name(model: type[BaseModel]) -> str:
    """Return the type that messages of a model have: its `__message_type__` or `@message`, else its name."""
    return getattr(model, "__message_type__", model.__name__)


def check_type(what: str, name: object) -> None:
    """Raise ConfigurationError unless `name` can be the type of messages.  what: the parameter's name."""
    printable = isinstance(name, str) and name.isprintable() and 0 < len(name) <= TYPE_CHARACTERS
    need(printable, what, f"1 to {TYPE_CHARACTERS} printable characters", name)


class JsonSerializer:
    """The default serializer, which converts instances of one model class to JSON and back."""

    content_type = JSON

    __slots__ = (
        "_adapter",
        "_by_alias",
        "_fields",
        "_never_none",
        "_sound",
        "_to_json",
        "_traits",
        "_validate",
        "model",
    )

    def __init__(self, model: type[BaseModel]) -> None:
        self.model = model
        self._by_alias = _writes_aliases(model)
        self._adapter: TypeAdapter[BaseModel] = TypeAdapter(model)
        self._fields = frozenset(model.model_fields)
        self._never_none = tuple(name for name, field in model.model_fields.items() if not _may_be_none(field))
        self._sound: dict[tuple[type, ...], int] = {}  # how many "null" their JSON has; a NaN adds one
        self._traits: Traits | None = None
        self._validate: Validate = self._validate_first

    @property
    def writes_aliases(self) -> bool:
        """Whether the JSON of the model has the aliases of its fields, and not their names."""
        return bool(self._by_alias or self.model.model_config.get("serialize_by_alias"))

    def serialize(self, model: BaseModel) -> bytes:
        """Return a valid model as JSON that `deserialize` accepts.  Raises ValueError that names the wrong field."""
        types = tuple(map(type, model.__dict__.values()))
        # The adapter's own dump_json takes twice as long, and so does warnings="error".  Therefore models of plain
        # values are checked only once for each combination of types.
        nulls = self._sound.get(types)
        if nulls is not None:
            body = self._to_json(model, by_alias=self._by_alias, warnings=False)
            if nulls == ANY_NUMBER or body.count(b"null") == nulls:
                if len(body) > MAX_DIGITS and _may_have_long_number(body):
                    _check_parsable(body)
                return body
        return self._write_as_declared(model, types) or self._write_and_read(model)

    def _write_as_declared(self, model: BaseModel, types: tuple[type, ...]) -> bytes | None:
        """Return a model's JSON, or None if it may have lost something.  types: the class of each field's value."""
        values = model.__dict__
        if self._traits is None:  # not earlier, because a model may refer to classes that are declared after its topic
            self._traits, self._to_json = Traits(self._adapter.core_schema), self._adapter.serializer.to_json
        traits, plain = self._traits, PLAIN_TYPES.issuperset(types)
        extended = not plain and any(one.__subclasses__() for one in traits.classes)
        if extended or not traits.plain or not self._fields <= values.keys():
            return None
        try:
            body = self._to_json(model, by_alias=self._by_alias, warnings="error")
        except PydanticSerializationError:
            return None
        nulls = body.count(b"null")
        # pydantic writes null for a NaN, and for None in a field of any type, without a warning.
        if nulls and any(values[name] is None for name in self._never_none):
            return None
        if traits.floats and nulls != (types.count(NoneType) if plain else 0):
            return None
        if _may_have_long_number(body) or (traits.unbounded and _may_be_too_deep(body)):
            _check_parsable(body)
        if plain and len(self._sound) < MOST_COMBINATIONS:
            self._sound[types] = types.count(NoneType) if float in types else ANY_NUMBER
        return body

    def _write_and_read(self, model: BaseModel) -> bytes:
        """Return JSON from which the whole model can be read again.  Raises ValueError if something would be lost."""
        faults: list[ValueError] = []
        for round_trip in (False, True):  # True leaves out computed fields, and writes Json fields as text
            body = self._adapter.dump_json(model, by_alias=self._by_alias, round_trip=round_trip, warnings="none")
            if _may_be_too_deep(body):
                _check_parsable(body)
            try:
                lost = first_loss(model, self.deserialize(body))
            except ValueError as error:
                faults.append(ValueError(f"{error} ({NO_NAN})") if b"null" in body else error)
                continue
            if lost is None:
                return body
            faults.append(ValueError(f"field '{lost}' would not arrive as it is: {LOSSES}"))
        raise faults[0]

    def deserialize(self, body: bytes) -> BaseModel:
        """Read a model from JSON, its fields by name or alias.  Raises ValueError that names the first wrong field."""
        try:
            return self._validate(body)
        except ValidationError as error:
            raise ValueError(_first_fault(error)) from error

    def _validate_first(self, body: bytes) -> BaseModel:
        """Build the validation function on first use, when the model's forward references can be resolved."""
        validate_json = self._adapter.validator.validate_json

        def validate(body: bytes) -> Any:
            return validate_json(body, by_alias=True, by_name=True)

        self._validate = with_exact_decimals(validate, self._adapter.core_schema)
        return self._validate(body)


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


def _first_fault(error: ValidationError) -> str:
    faults = error.errors(include_url=False, include_input=False)
    first = faults[0]
    field = ".".join(str(part) for part in first["loc"]) or "(whole body)"
    more = f" (and {len(faults) - 1} more)" if len(faults) > 1 else ""
    return f"field '{field}': {first['msg']}{more}"


def _may_be_none(field: FieldInfo) -> bool:
    return field.annotation in (Any, object, None, NoneType) or NoneType in get_args(field.annotation)


def _writes_aliases(model: type[BaseModel]) -> bool | None:
    """Return True if the JSON must have aliases instead of field names, or None to let the model's settings decide."""
    config, fields = model.model_config, model.model_fields
    reads_names = any(config.get(one) for one in ("serialize_by_alias", "populate_by_name", "validate_by_name"))
    for name, field in fields.items():
        alias = field.validation_alias or name
        choices = alias.choices if isinstance(alias, AliasChoices) else [alias]
        by_alias_only = name not in choices and field.serialization_alias in choices
        # Kind.read accepts the name as well, but other readers may not
        if field.is_required() and by_alias_only and not reads_names:
            return True
        # One field has the name of another as its alias
        if any(one in fields for one in choices if isinstance(one, str) and one != name):
            return True
    return None
