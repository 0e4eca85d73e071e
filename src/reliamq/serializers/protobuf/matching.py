"""Decides from its fields whether a message is a topic's only class, if the writer's schema is not available.

The message index alone cannot decide, because the application's file may be a trimmed or reordered copy.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from math import inf
from typing import Any, cast

from google.protobuf.message import DecodeError
from google.protobuf.message_factory import GetMessageClass
from google.protobuf.unknown_fields import UnknownFieldSet

from reliamq.serializers.protobuf.resolution import describe_indexes
from reliamq.serializers.protobuf.schemas import Indexes
from reliamq.serializers.writers import ID_HEADER

__all__ = ["UNKNOWN_INDEX", "UNREADABLE_HEADER", "Matcher"]

MAX_SCHEMAS = 1000
VARINT = 0

ADVICE = "generate the classes from the producer's file"
UNKNOWN_INDEX = (
    f"it has {{}}, which this application's .proto file lacks; {ADVICE}, or select the class with Plain(type=…)"
)
OTHER_INDEX = f"it has {{}}, which is {{}} in this application's .proto file; {ADVICE}, or add that class to the topic"
OTHER_FIELDS = f"it has {{}}, and its fields do not fit {{}}; {ADVICE}, and add its class to the topic"
SEVERAL_MESSAGES = (
    f"it has {{}}, but the producer sends several messages of its schema, and only one can be {{}}; {ADVICE}"
)
UNREADABLE_HEADER = (
    f"its header '{ID_HEADER}' has no readable message index; configure the producer to put the schema id in the "
    "body, or select the class with Plain(type=…)"
)


class Matcher:
    """Matches messages with one class.

    Args:
        model: The class.
        records: The full name of each message in the file of the class, by its message indexes.
    """

    def __init__(self, model: Any, records: Mapping[Indexes, str]) -> None:
        self._model = model
        self._name = model.DESCRIPTOR.full_name
        self._records = records
        self._others = [record for record in records.values() if record != self._name]
        self._matched: dict[bytes, Indexes | None] = {}  # by schema id; None if several indexes have matched

    def check(self, schema_id: bytes, indexes: Indexes, data: bytes) -> None:
        """Raise ValueError if a message shows that it is not the class, or may as well be another of the file."""
        record = self._records.get(indexes)
        is_matched = self._matched.get(schema_id) == indexes
        if record == self._name:
            if data and not is_matched and _count_unread_bytes(self._model, data) < inf:
                self._remember(schema_id, indexes)
            return

        index = describe_indexes(indexes)
        if not is_matched and record is not None and not self.fits_better(data, [record]):
            raise ValueError(OTHER_INDEX.format(index, record))
        if _count_unread_bytes(self._model, data) == inf:
            raise ValueError(OTHER_FIELDS.format(index, self._name))
        if not is_matched and record is None and not self.fits_better(data, self._others):
            raise ValueError(UNKNOWN_INDEX.format(index))

        if data:  # an empty message fits every class
            self._remember(schema_id, indexes)
        if self._matched.get(schema_id, indexes) != indexes:
            raise ValueError(SEVERAL_MESSAGES.format(index, self._name))

    def check_without_index(self, data: bytes) -> None:
        """Like `check`, for a message whose header is unreadable."""
        if not self.fits_better(data, self._others):
            raise ValueError(UNREADABLE_HEADER)

    def fits_better(self, data: bytes, records: Iterable[str]) -> bool:
        """Return whether the class reads more of a message than each of these messages of its file does."""
        pool = self._model.DESCRIPTOR.file.pool
        unread = _count_unread_bytes(self._model, data)
        rivals = (GetMessageClass(pool.FindMessageTypeByName(record)) for record in records)
        return all(unread < _count_unread_bytes(rival, data) for rival in rivals)

    def _remember(self, schema_id: bytes, indexes: Indexes) -> None:
        if len(self._matched) > MAX_SCHEMAS:  # malformed messages can carry any id
            self._matched.clear()
        if self._matched.setdefault(schema_id, indexes) != indexes:
            self._matched[schema_id] = None


def _count_unread_bytes(model: Any, data: bytes) -> float:
    """Return the size of the fields that a class lacks. It is infinite if it lacks all, or encodes one differently."""
    try:
        message = model.FromString(data)
    except DecodeError:
        return inf

    unknown_fields = list(cast("Iterable[Any]", UnknownFieldSet(message)))
    if not message.IsInitialized() or (unknown_fields and not message.ListFields()):
        return inf

    for unknown in unknown_fields:
        field = model.DESCRIPTOR.fields_by_number.get(unknown.field_number)
        if field is not None and (field.enum_type is None or unknown.wire_type != VARINT):  # not a new enum value
            return inf

    size = message.ByteSize()
    message.DiscardUnknownFields()
    return float(size - len(message.SerializeToString()))
