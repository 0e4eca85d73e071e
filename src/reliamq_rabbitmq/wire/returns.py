"""Matches a `basic.return` to its publish on external topics.

On reliamq's own topics, the AMQP message id is the publish sequence number. External consumers may treat that property
as the message's id, so on external topics it holds the real id, and a return is matched by its label instead.
"""

from __future__ import annotations

from collections.abc import Collection

__all__ = ["Label", "PublishIndex"]

Label = tuple[str | None, str | None, str | None]
"""The fields that identify a returned message: exchange, routing key and AMQP message id."""


class PublishIndex:
    """An index of one channel's unconfirmed publishes to external topics.

    Attributes:
        labels: The label of each publish, by sequence number.
    """

    def __init__(self) -> None:
        self.labels: dict[int, Label] = {}
        self._numbers: dict[Label, set[int]] = {}

    def add(self, number: int, label: Label) -> None:
        """Record a publish."""
        self.labels[number] = label
        self._numbers.setdefault(label, set()).add(number)

    def remove(self, number: int) -> None:
        """Forget a publish that the broker has confirmed or nacked."""
        label = self.labels.pop(number)
        self._numbers[label].remove(number)
        if not self._numbers[label]:
            del self._numbers[label]

    def find(self, label: Label) -> Collection[int]:
        """Return the sequence numbers of the publishes with this label. A resent message has several."""
        return self._numbers.get(label, ())
