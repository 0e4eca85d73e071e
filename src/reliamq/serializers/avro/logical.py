"""Times and decimals, as Avro declares them with `logicalType`, and Kafka Connect and Debezium with `connect.name`.

The text of each ValueError continues a sentence that starts with the name of a field.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Context, Decimal, Inexact, InvalidOperation
from typing import Any

__all__ = ["DecimalType", "LogicalType", "TimeType", "logical_type_of", "mark_invalid_decimal"]

MAX_DECIMAL_DIGITS = 1000
INVALID_DECIMAL = "invalid-decimal"
EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
LOCAL_EPOCH = datetime(1970, 1, 1)
MICROSECOND = timedelta(microseconds=1)

NANOS = 1
MICROS = 1000
MILLIS = 1000 * MICROS
DAYS = 86_400_000 * MILLIS


@dataclass(frozen=True, slots=True)
class TimeType:
    """A number that stands for a time.

    Attributes:
        name: The name in the schema.
        cls: `datetime`, `date`, `time` or `timedelta`.
        unit: The number's unit, in nanoseconds.
        is_native: Whether untyped fields, upcasts and validators get the time. Otherwise they get the number.
    """

    name: str
    cls: type
    unit: int
    is_native: bool = False

    @property
    def is_utc(self) -> bool:
        return self.cls is datetime and not self.name.startswith("local-")

    def accepts(self, value: object) -> bool:
        if isinstance(value, datetime):
            return self.cls is datetime
        return isinstance(value, self.cls) or (self.has_durations and isinstance(value, timedelta))

    @property
    def has_durations(self) -> bool:
        """Debezium also uses its times of day for MySQL's TIME, which may be negative or longer than a day."""
        return self.cls is timedelta or (self.cls is time and not self.is_native)

    def decode(self, number: float, *, as_duration: bool = False) -> Any:
        microseconds, nanoseconds = divmod(number * self.unit, MICROS)
        if nanoseconds:
            raise ValueError(f"would lose the nanoseconds of its {self.name}; declare it as a number")

        try:
            elapsed = MICROSECOND * microseconds
            if self.cls is datetime:
                return (EPOCH if self.is_utc else LOCAL_EPOCH) + elapsed
            if self.cls is date:
                return EPOCH.date() + elapsed
        except OverflowError as error:
            raise ValueError(f"has an invalid value: its {self.name} is out of range; declare it as an int") from error

        if as_duration or self.cls is timedelta:
            return elapsed
        if elapsed.days:
            raise ValueError(f"has an invalid value: its {self.name} is not a time of day; declare it as a timedelta")
        return (LOCAL_EPOCH + elapsed).time()

    def encode(self, value: Any) -> int:
        is_aware = isinstance(value, datetime | time) and value.utcoffset() is not None
        if self.is_utc and not is_aware:
            raise ValueError(f"has no time zone, which {self.name} needs; add one, or use a local-timestamp type")
        if is_aware and not self.is_utc:
            raise ValueError(f"would lose its time zone, because {self.name} has none")

        if isinstance(value, time):
            value = datetime.combine(LOCAL_EPOCH, value, tzinfo=None)
        if isinstance(value, datetime):
            value -= EPOCH if is_aware else LOCAL_EPOCH
        elif isinstance(value, date):
            value -= EPOCH.date()

        number, remainder = divmod(value // MICROSECOND * MICROS, self.unit)
        if remainder:
            raise ValueError(f"would lose its microseconds in {self.name}; round it, or use a type with microseconds")
        return int(number)

    def rescale(self, number: float, target: TimeType) -> float:
        """Return a number in the unit of another type."""
        rescaled, remainder = (number, 0) if self.unit == target.unit else divmod(number * self.unit, target.unit)
        if remainder or issubclass(self.cls, date) != issubclass(target.cls, date):
            raise ValueError(f"was written as {self.name}, which {target.name} cannot hold; update the schema")
        return rescaled


@dataclass(frozen=True, slots=True)
class DecimalType:
    """Bytes that stand for a decimal.

    Attributes:
        precision: The most digits.
        scale: The digits after the point, or None if the schema has no usable scale.
        size: The number of bytes of a `fixed`.
        is_native: False if Avro does not recognize the declaration. Only numeric fields then get the decimal.
    """

    precision: int
    scale: int | None
    size: int | None
    is_native: bool

    name = "decimal"

    def accepts(self, value: object) -> bool:
        return self.scale is not None and isinstance(value, Decimal | int) and not isinstance(value, bool)

    def decode(self, data: bytes) -> Decimal:
        if self.scale is None:
            raise ValueError("is a decimal without a valid scale; declare it as bytes")

        unscaled = int.from_bytes(data, "big", signed=True)
        if abs(unscaled) >= 10**self.precision:
            raise ValueError(f"has a decimal with more than the {self.precision} digits of its schema")
        return Decimal(f"{unscaled}e{-self.scale}")

    def encode(self, value: Decimal | int) -> bytes:
        scale = self.scale or 0
        context = Context(prec=self.precision, traps=[Inexact, InvalidOperation])
        try:
            unscaled = int(context.quantize(value, Decimal(f"1e{-scale}")).scaleb(scale, context))
            return unscaled.to_bytes(self.size or unscaled.bit_length() // 8 + 1, "big", signed=True)
        except (ArithmeticError, ValueError) as error:
            raise ValueError(f"does not fit in a decimal with precision {self.precision} and scale {scale}") from error


LogicalType = TimeType | DecimalType

AVRO_TIMES = {
    (kind, time_type.name): time_type
    for kind, time_type in (
        ("int", TimeType("date", date, DAYS, is_native=True)),
        ("int", TimeType("time-millis", time, MILLIS, is_native=True)),
        ("long", TimeType("time-micros", time, MICROS, is_native=True)),
        ("long", TimeType("timestamp-millis", datetime, MILLIS, is_native=True)),
        ("long", TimeType("timestamp-micros", datetime, MICROS, is_native=True)),
        ("long", TimeType("timestamp-nanos", datetime, NANOS)),
        ("long", TimeType("local-timestamp-millis", datetime, MILLIS, is_native=True)),
        ("long", TimeType("local-timestamp-micros", datetime, MICROS, is_native=True)),
        ("long", TimeType("local-timestamp-nanos", datetime, NANOS)),
    )
}
CONNECT_TIMES = {
    time_type.name: time_type
    for time_type in (
        TimeType("org.apache.kafka.connect.data.Date", date, DAYS),
        TimeType("org.apache.kafka.connect.data.Time", time, MILLIS),
        TimeType("org.apache.kafka.connect.data.Timestamp", datetime, MILLIS),
        TimeType("io.debezium.time.Date", date, DAYS),
        TimeType("io.debezium.time.Time", time, MILLIS),
        TimeType("io.debezium.time.MicroTime", time, MICROS),
        TimeType("io.debezium.time.NanoTime", time, NANOS),
        TimeType("io.debezium.time.Timestamp", datetime, MILLIS),
        TimeType("io.debezium.time.MicroTimestamp", datetime, MICROS),
        TimeType("io.debezium.time.NanoTimestamp", datetime, NANOS),
        TimeType("io.debezium.time.MicroDuration", timedelta, MICROS),
        TimeType("io.debezium.time.NanoDuration", timedelta, NANOS),
    )
}


def logical_type_of(schema: Any) -> LogicalType | None:
    """Return the time or decimal that a schema declares. Others, such as `uuid`, are read as their underlying type."""
    if not isinstance(schema, dict):
        return None

    kind = schema["type"]
    name = str(schema.get("logicalType"))
    if kind in ("int", "long", "double"):  # early versions of Debezium write durations as doubles
        return AVRO_TIMES.get((kind, name)) or CONNECT_TIMES.get(str(schema.get("connect.name")))
    if kind not in ("bytes", "fixed") or name not in ("decimal", INVALID_DECIMAL):
        return None

    scale = schema.get("scale", 0)
    if name == "decimal":
        return DecimalType(schema["precision"], scale, schema.get("size"), is_native=True)

    is_usable = isinstance(scale, int) and abs(scale) <= MAX_DECIMAL_DIGITS
    return DecimalType(MAX_DECIMAL_DIGITS, scale if is_usable else None, schema.get("size"), is_native=False)


def mark_invalid_decimal(node: dict[str, Any]) -> None:
    """Rename the logical type of an invalid decimal. The specification says to ignore it, but fastavro refuses it."""
    if node.get("logicalType") != "decimal":
        return

    precision = node.get("precision")
    scale = node.get("scale", 0)
    size = node.get("size")
    if not (isinstance(precision, int) and isinstance(scale, int) and precision > 0 and 0 <= scale <= precision):
        node["logicalType"] = INVALID_DECIMAL
    elif precision > MAX_DECIMAL_DIGITS and node.get("type") in ("bytes", "fixed"):
        raise ValueError(f"the precision of a decimal must be 1 to {MAX_DECIMAL_DIGITS}")
    elif node.get("type") == "fixed" and isinstance(size, int) and (10**precision).bit_length() >= 8 * size:
        node["logicalType"] = INVALID_DECIMAL
