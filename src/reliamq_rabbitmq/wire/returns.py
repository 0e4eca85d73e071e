"""Finds out which attempt to publish the broker has returned, if the AMQP message id is not the attempt's number.

Other programs may take that property for the id of the message, so on their topics it is the real one.
"""

from __future__ import annotations

from collections.abc import Collection

__all__ = ["Label", "LabelledAttempts"]

Label = tuple[str | None, str | None, str | None]
"""What the broker tells of a message that it returns: the exchange, the routing key and the AMQP message id."""


class LabelledAttempts:
    """Remembers the attempts of one channel that wait for their confirms.  labels: of each attempt, by its number."""

    def __init__(self) -> None:
        self.labels: dict[int, Label] = {}
        self._numbers: dict[Label, set[int]] = {}

    def add(self, number: int, label: Label) -> None:
        """Remember an attempt that was sent."""
        self.labels[number] = label
        self._numbers.setdefault(label, set()).add(number)

    def remove(self, number: int) -> None:
        """Forget an attempt that the broker has answered."""
        label = self.labels.pop(number)
        self._numbers[label].remove(number)
        if not self._numbers[label]:
            del self._numbers[label]

    def having(self, label: Label) -> Collection[int]:
        """Return the numbers of the attempts with a label; there are several if a message was sent again."""
        return self._numbers.get(label, ())
