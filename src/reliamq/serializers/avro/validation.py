"""Validates decoded values as a model, without letting pydantic guess the unit of a time or the member of a union.

Each tagged value is replaced by what its field needs: a time, a number, or an instance of the right class. A validator
that runs before pydantic's may expect the plain number or dict, however. It gets that first, and the model is validated
again with the replacement only if pydantic then guessed wrong.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, date, datetime, time, timedelta
from enum import Enum
from typing import Any, NamedTuple

from pydantic import BaseModel, TypeAdapter, ValidationError

from reliamq.serializers.avro.logical import TimeType
from reliamq.serializers.avro.members import rank_members
from reliamq.serializers.avro.tagged import Branch, Encoded, Record, Symbol
from reliamq.topics.json.model_serializer import summarize_errors
from reliamq.topics.models.round_trip import values_in
from reliamq.topics.models.schema_lookup import TIME_TYPES, Member, Position

__all__ = ["validate", "validate_tagged"]

Path = tuple[str | int, ...]
LAX: dict[str, Any] = {"strict": False, "by_alias": True, "by_name": True}
"""Not strict, because Avro has no tuples, sets or Python enums."""
SCALARS = frozenset({type(None), bool, int, float, str, bytes})
NUMBER_TYPES = frozenset({"int", "float", "decimal"})
TIME_ADAPTERS: list[TypeAdapter[Any]] = [TypeAdapter(cls) for cls in (datetime, date, time, timedelta)]


class _Doubt(NamedTuple):
    """A value that pydantic may misread. `right` and `wrong` are results of `_outcome`."""

    path: Path
    plain: object
    right: object
    wrong: set[object]
    is_time: bool = False


def validate(model: type[BaseModel], fields: object) -> BaseModel:
    """Return the model for values without tags, or raise ValueError."""
    try:
        return model.model_validate(fields, strict=False, by_alias=True, by_name=True)
    except ValidationError as error:
        raise ValueError(summarize_errors(error)) from error


def validate_tagged(model: type[BaseModel], root: Position, fields: object) -> BaseModel:
    """Return the model for values that may have tags, or raise ValueError."""
    forced: set[Path] = set()
    while True:
        replacer = _Replacer(forced)
        try:
            result = model.model_validate(replacer.replace(fields, root, ()), **LAX)
        except ValidationError as error:
            inputs = [detail["input"] for detail in error.errors()]
            misread = {doubt.path for doubt in replacer.doubts if doubt.plain in inputs}
            if misread <= forced:
                raise ValueError(summarize_errors(error, replacer.failed_at)) from error
        except (TypeError, AttributeError) as error:
            if not forced:
                raise
            advice = "let it accept a model or a time too, or give the union a discriminator"
            raise _error(
                forced.pop(), f"would be misread, and a validator fails on its decoded form; {advice}"
            ) from error
        else:
            if not replacer.doubts or not (misread := _find_misread(result, replacer.doubts)):
                return result
            if misread <= forced:
                raise _error(misread.pop(), "would not arrive as it was written; a union needs a discriminator here")

        forced |= misread


class _Replacer:
    """Removes the tags from one message.

    Args:
        forced: The values to replace even though a validator receives them.

    Attributes:
        doubts: The values to check after validation.
        failed_at: The path of the union member that raised ValidationError.
    """

    def __init__(self, forced: set[Path]) -> None:
        self._forced = forced
        self.doubts: list[_Doubt] = []
        self.failed_at: Path = ()

    def replace(self, value: Any, position: Position, path: Path) -> Any:
        if isinstance(value, Encoded):
            written = value.meaning.written
            try:
                if isinstance(written, TimeType):
                    return self._time(value, written, position, path)
                return self._decimal(value, position, path)
            except ValueError as error:
                raise _error(path, str(error)) from error

        cls = type(value)
        if cls is Record and value.branch and position.members:
            return self._record(value, value.branch, position, path)
        if cls is dict or cls is Record:
            return self._fields(value, position, path)
        if cls is list or cls is tuple:
            return cls(
                item if type(item) in SCALARS else self.replace(item, position.child(index, len(value)), (*path, index))
                for index, item in enumerate(value)
            )
        return self._symbol(value, position, path) if cls is Symbol else value

    def _fields(self, fields: dict[str, Any], position: Position, path: Path) -> dict[str, Any]:
        return {
            name: value if type(value) in SCALARS else self.replace(value, position.child(name), (*path, name))
            for name, value in fields.items()
        }

    def _decimal(self, value: Encoded, position: Position, path: Path) -> Any:
        written, _, is_native = value.meaning
        plain = value.plain
        if is_native:
            return plain if position.types == {"bytes"} and not position.is_preprocessed else written.decode(plain)
        if NUMBER_TYPES.isdisjoint(position.types):
            return plain

        if position.is_preprocessed and path not in self._forced:
            self.doubts.append(_Doubt(path, plain, written.decode(plain), set(_parsed(plain))))
            return plain
        return written.decode(plain)

    def _time(self, value: Encoded, written: TimeType, position: Position, path: Path) -> Any:
        _, expected, is_native = value.meaning
        plain = value.plain
        wants_number = not NUMBER_TYPES.isdisjoint(position.types)
        wants_time = not TIME_TYPES.isdisjoint(position.types)
        is_tentative = position.is_preprocessed and path not in self._forced

        if is_tentative and is_native:
            decoded = written.decode(plain)
            if wants_number and not wants_time:
                self.doubts.append(_Doubt(path, decoded, None, set()))
            return decoded

        if is_tentative and (wants_time or not position.types):
            right = None
            with suppress(ValueError):  # it is raised again unless the validator handles the number
                right = _outcome(_to_time(plain, written, position))
            plain = _to_number(plain, written, expected)
            self.doubts.append(_Doubt(path, plain, right, set(_guesses(plain)) - {right}, is_time=True))
            return plain

        if wants_time or (not wants_number and (is_native or path in self._forced)):
            return _to_time(plain, written, position)
        return _to_number(plain, written, expected)

    def _symbol(self, symbol: Symbol, position: Position, path: Path) -> Any:
        plain = str(symbol)
        options = [option for option in position.enum_members if option.value == plain]
        named = [option for option in options if type(option).__name__ in symbol.branch.names]
        if len(named) != 1:
            if len(options) > 1:
                raise _error(path, f"fits several enums; give one of them the name {symbol.branch.names[0]}")
            return plain

        if position.is_preprocessed and path not in self._forced:
            rivals: set[object] = {str, *map(type, options)}
            self.doubts.append(_Doubt(path, plain, type(named[0]), rivals - {type(named[0])}))
            return plain
        return named[0]

    def _record(self, record: Record, branch: Branch, position: Position, path: Path) -> Any:
        ranked = rank_members(record, branch, position)
        is_certain = len(ranked) == 1 and len(ranked[0]) == 1
        if position.is_discriminated:
            return self._fields(record, ranked[0][0].position if is_certain else position, path)

        takes_dict = not position.types.isdisjoint(("dict", "typed-dict", "any"))
        if not ranked and not takes_dict:
            raise _error(path, f"is the record {branch.names[0]}, which has no class; add one with that name")

        member = None
        if is_certain and not (takes_dict and ranked[0][0].names.isdisjoint(branch.names)):
            member = ranked[0][0]
        elif not takes_dict:
            member = self._choose(record, branch, ranked, path)
        if member is None:
            return self._fields(record, position, path)

        fields = self._fields(record, member.position, path)
        if len(position.members) == 1 and not takes_dict:
            return fields

        if position.is_preprocessed or any(other.rebuilds_instances for other in position.members):
            rivals: set[object] = {dict, *(other.cls for other in position.members)}
            self.doubts.append(_Doubt(path, fields, member.cls, rivals - {member.cls}))
            if path not in self._forced:
                return fields

        try:
            return member.validator.validate_python(fields, **LAX)
        except ValidationError:
            self.failed_at = path
            raise

    def _choose(self, record: Record, branch: Branch, ranked: list[list[Member]], path: Path) -> Member:
        """Return the best class that accepts a record, or else the best of all, whose validation explains why not."""
        for group in ranked:
            valid = [member for member in group if self._is_valid(record, member, path)]
            if len(valid) > 1 and len({member.origin for member in valid}) == 1:  # "1" also fits a Box[int]
                valid = [member for member in valid if self._is_valid(record, member, path, strict=True)] or valid
            if len(valid) > 1:
                classes = " and ".join(member.cls.__name__ for member in valid)
                advice = f"give exactly one class the name or the title {branch.names[0]}, or use a discriminator"
                raise _error(path, f"fits the classes {classes}; {advice}")
            if valid:
                return valid[0]
        return ranked[0][0]

    def _is_valid(self, record: Record, member: Member, path: Path, *, strict: bool = False) -> bool:
        try:
            fields = _Replacer(self._forced)._fields(record, member.position, path)
            member.validator.validate_python(fields, strict=strict, by_alias=True, by_name=True)
        except ValueError:
            return False
        return True


def _to_time(number: float, written: TimeType, position: Position) -> Any:
    decoded = written.decode(number, as_duration="timedelta" in position.types and "time" not in position.types)
    is_zoneless = written.name.startswith("io.debezium.") and written.is_utc  # a column without a time zone
    return decoded.replace(tzinfo=None) if is_zoneless and position.is_naive else decoded


def _to_number(number: float, written: TimeType, expected: object) -> float:
    return written.rescale(number, expected) if isinstance(expected, TimeType) and expected is not written else number


def _guesses(number: float) -> Iterator[object]:
    for adapter in TIME_ADAPTERS:
        with suppress(ValidationError):
            yield _outcome(adapter.validate_python(number))


def _parsed(data: bytes) -> Iterator[object]:
    """Yield the number that pydantic makes of bytes that happen to be ASCII digits."""
    with suppress(ValueError):
        yield float(data)


def _outcome(value: object) -> object:
    """Return what shows whether a value was misread: a time or a number itself, and otherwise its class."""
    if isinstance(value, datetime) and value.tzinfo is None:
        return value.replace(tzinfo=UTC)
    is_compared = isinstance(value, date | time | timedelta | int | float) and not isinstance(value, Enum)
    return value if is_compared else type(value)


def _find_misread(result: BaseModel, doubts: list[_Doubt]) -> set[Path]:
    """Compare counts instead of positions, because a validator may have moved the values."""
    surplus = Counter(map(_outcome, values_in(result)))
    surplus.subtract(doubt.right for doubt in doubts)
    guesses = {wrong for doubt in doubts for wrong in doubt.wrong}

    # The wrong guess for one value can look like the right result for another
    candidates = [doubt for doubt in doubts if surplus[doubt.right] < 0 or (doubt.is_time and doubt.right in guesses)]
    return {doubt.path for doubt in candidates if any(surplus[wrong] > 0 for wrong in doubt.wrong)}


def _error(path: Path, reason: str) -> ValueError:
    return ValueError(f"field '{'.'.join(map(str, path))}' {reason}")
