"""State and timeouts read back equal, or they are refused, or the changed field is reported."""

from __future__ import annotations

import random
import threading
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from typing import Any
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import pytest
from pydantic import BaseModel, ConfigDict, Field, PrivateAttr, create_model

from reliamq.sagas.state import MAX_STATE_BYTES, NewerState, StateCodec, serialize_checked
from reliamq.sagas.timeouts import load_timeout
from reliamq.topics.json.model_serializer import JsonSerializer

MODELS = 60
seeded = pytest.mark.parametrize("seed", [0, *[pytest.param(seed, marks=pytest.mark.full) for seed in range(1, 10)]])


class Color(Enum):
    RED = "red"


@dataclass(frozen=True)
class Point:
    x: int


KEYS: list[tuple[Any, list[Any]]] = [
    (int, [0, -1, 2**70]),
    (str, ["", "1", "null", "é\n😀"]),
    (UUID, [UUID(int=7)]),
    (date, [date(2030, 1, 2)]),
    (Color, [Color.RED]),
]
SCALARS: list[tuple[Any, list[Any]]] = [
    *KEYS,
    (bool, [True, False]),
    (float, [0.1, 1e300, float("inf")]),
    (Decimal, [Decimal("0.10"), Decimal("1.00000000000000000000001")]),
    (bytes, [b"abc"]),
    (datetime, [datetime(2030, 1, 2, microsecond=1, tzinfo=UTC)]),
    (timedelta, [timedelta(days=-400, microseconds=1)]),
    (int | None, [None]),
    (str | date, ["a", date(2030, 1, 2)]),
    (Point, [Point(1)]),
]


def random_field(generator: random.Random, depth: int) -> tuple[Any, Any]:
    """Return an annotation, which is sometimes too vague, and a value."""
    annotation, values = generator.choice(SCALARS)
    value = generator.choice(values)

    if depth and generator.random() < 0.7:
        inner, part = random_field(generator, depth - 1)
        key, keys = generator.choice(KEYS)
        annotation, value = generator.choice(
            [
                (list[inner], [part, part]),
                (tuple[inner, annotation], (part, value)),
                (set[key], set(keys)),
                (dict[key, inner], dict.fromkeys(keys, part)),
                (dict, dict.fromkeys(keys, part)),
                (BaseModel, part),
            ]
        )
        if annotation is BaseModel:
            annotation = create_model("Nested", part=(inner, ...))
            value = annotation(part=part)

    return Any if generator.random() < 0.1 else annotation, value


def random_models(seed: int) -> list[BaseModel]:
    """Return models that are not refused."""
    generator = random.Random(seed)
    models = []

    for _ in range(MODELS):
        fields = {name: random_field(generator, depth=2) for name in "abc"}
        annotations: dict[str, Any] = {name: (annotation, ...) for name, (annotation, _) in fields.items()}
        model = create_model("Random", **annotations)(**{name: value for name, (_, value) in fields.items()})
        with suppress(ValueError):
            JsonSerializer(type(model)).serialize(model)
            models.append(model)

    assert len(models) > MODELS / 2
    return models


@pytest.mark.full
@seeded
def test_exactly_the_fields_that_change_are_reported(seed):
    for model in random_models(seed):
        codec = StateCodec(type(model), 1)
        reported: list[str] = []
        state = codec.load_for_update(codec.dump(model, reported.append), 1)

        assert {path[0] for path in reported} == {name for name, value in model if getattr(state, name) != value}

        serializer = JsonSerializer(type(model))
        timeout = serialize_checked(serializer, model, MAX_STATE_BYTES)
        assert (load_timeout(serializer, timeout.body.decode()), timeout.changed_fields) == (state, reported)


@seeded
def test_a_renamed_field_of_a_timeout_is_read_through_its_alias_or_refused(seed):
    for model in random_models(seed):
        body, expected, _ = serialize_checked(JsonSerializer(type(model)), model, MAX_STATE_BYTES)
        fields: dict[str, Any] = {name: (field.annotation, ...) for name, field in type(model).model_fields.items()}
        fields["added"] = (UUID, Field(default_factory=uuid4))
        annotation, _ = fields.pop("a")

        aliased = create_model("Aliased", renamed=(annotation, Field(None, validation_alias="a")), **fields)
        assert dict(load_timeout(JsonSerializer(aliased), body.decode()))["renamed"] == dict(expected)["a"]

        renamed = create_model("Renamed", renamed=(annotation, None), **fields)
        with pytest.raises(NewerState, match="field 'a'"):
            load_timeout(JsonSerializer(renamed), body.decode())


class Unusual(BaseModel):
    model_config = ConfigDict(ser_json_inf_nan="constants")

    ratio: float = float("nan")
    ambiguous: datetime = datetime(2031, 10, 26, 2, 30, tzinfo=ZoneInfo("Europe/Berlin"))
    _lock: Any = PrivateAttr(default_factory=threading.Lock)
    _count: int = 0
    _cycle: Any = None

    def model_post_init(self, context: Any) -> None:
        self._cycle = [self]


def test_a_changed_private_attribute_is_reported_but_values_that_never_compare_equal_are_not():
    state = Unusual()
    state._count = 1
    reported: list[str] = []

    StateCodec(Unusual, 1).dump(state, reported.append)

    assert reported == ["_count"]
