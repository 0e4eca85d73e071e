"""Decides which class of a topic reads each message of a writer's schema."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from reliamq.serializers.protobuf.comparison import differences, renamed_field
from reliamq.serializers.protobuf.schemas import Definitions, Indexes, definitions_of

__all__ = ["Writer", "describe_indexes"]

UPDATE = "generate the class from the producer's .proto file"


class Writer:
    """A writer's schema, as one topic reads it. Each decision is made once.

    Args:
        name: Names the schema in errors.
        definitions: The messages of the schema.
        models: The classes of the topic.
        warn: Logs a warning.
    """

    def __init__(self, name: str, definitions: Definitions, models: Sequence[Any], warn: Callable[[str], None]) -> None:
        self._name = name
        self._definitions = definitions
        self._descriptors = [model.DESCRIPTOR for model in models]
        self._warn = warn
        self._resolved: dict[Indexes, str] = {}
        self._readable: set[tuple[Indexes, type]] = set()

    def resolve(self, indexes: Indexes) -> str:
        """Return the full name of the class that reads a message, or else its name in the schema.

        Raises:
            ValueError: The indexes do not identify a message, or it may be a class under another name.
        """
        if indexes not in self._resolved:
            self._resolved[indexes] = self._find_class(indexes)
        return self._resolved[indexes]

    def _find_class(self, indexes: Indexes) -> str:
        record, *others = self._records_at(indexes)
        if others:
            raise ValueError(
                f"{describe_indexes(indexes)} of {self._name} is {record} or {others[0]}, depending on whether the "
                "producer counts map fields; declare nested messages before map fields, or use Plain(type=…)"
            )
        if any(own.full_name == record for own in self._descriptors):
            return record

        # A class that the schema also defines is certainly another type
        absent = [own for own in self._descriptors if not self._definitions.defines(own.full_name)]

        # Connectors such as Debezium derive the package from the name of the environment
        local_name = record.removeprefix(f"{self._definitions.package}.")
        similar = [own for own in absent if own.full_name.removeprefix(f"{own.file.package}.") == local_name]
        if len(similar) == 1 and self._renamed_field(record, similar[0]) is None:
            self._warn(
                f"{record} of {self._name} is read as {similar[0].full_name}, which has another package; "
                "if they are different types, add the class of each to the topic"
            )
            return str(similar[0].full_name)

        for own in absent:
            if own in similar or definitions_of(own.file).records.get(indexes) == {own.full_name}:
                self._report_other_name(record, own)
        return record

    def _report_other_name(self, record: str, own: Any) -> None:
        """Refuse a message whose fields fit a class. Skipping may lose a payment, and reading may book a refund."""
        advice = "select the class with Plain(type=…)"  # a class with another name would derive other ids
        shared = self._definitions.fields_of(record).keys() & own.fields_by_number.keys()
        if shared and self._renamed_field(record, own) is None:
            raise ValueError(
                f"{record} of {self._name} has the index and the fields of {own.full_name}; "
                f"if they are the same type, {advice}, and otherwise add its own class to the topic"
            )

        self._warn(
            f"{record} of {self._name} is an unknown type; if it is {own.full_name} under another name, {advice}"
        )

    def check(self, indexes: Indexes, model: Any) -> None:
        """Raise ValueError if a class would read wrong values from a message."""
        if (indexes, model) in self._readable:
            return

        own = model.DESCRIPTOR
        records = self._records_at(indexes)
        record = own.full_name if own.full_name in records else records[0]
        if record != own.full_name and (renamed := self._renamed_field(record, own)):
            raise ValueError(f"it is a {record} of {self._name}, whose {renamed}; correct its type, or {UPDATE}")

        for difference in differences(self._definitions, record, definitions_of(own.file), own.full_name):
            if not difference.is_compatible:
                raise ValueError(f"with {self._name}, {difference.text}; {UPDATE}, then replay the message")
            self._warn(f"with {self._name}, {difference.text}, so values may arrive changed; {UPDATE}")
        self._readable.add((indexes, model))

    def _records_at(self, indexes: Indexes) -> list[str]:
        if indexes not in self._definitions.records:
            problem = f"{self._name} has no {describe_indexes(indexes)}"
            raise ValueError(f"{problem}; check that registry.url is the producer's registry")
        return sorted(self._definitions.records[indexes])

    def _renamed_field(self, record: str, own: Any) -> str | None:
        return renamed_field(self._definitions.fields_of(record), definitions_of(own.file).fields_of(own.full_name))


def describe_indexes(indexes: Indexes) -> str:
    return f"message index {'.'.join(map(str, indexes[:10]))}"
