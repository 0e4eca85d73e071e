"""How many messages a handler gets in one list, or commits together."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import timedelta

from reliamq.spi.arguments import check_time, check_whole_number, need

__all__ = ["Batch"]

LONGEST = timedelta(minutes=1)


@dataclass(frozen=True, slots=True)
class Batch:
    """Decides when the messages that have come are given to a handler: as one list, or in one transaction.

    size: the most messages in one batch.  A worker never has more than `worker.prefetch` in all batches together,
        and logs a warning at startup if that is less than `size`.
    within: how long the first message waits for others, up to a minute.
    Raises ConfigurationError that names the wrong field.
    """

    size: int = 100
    within: timedelta = timedelta(milliseconds=100)

    def __post_init__(self) -> None:
        check_whole_number("Batch: size", self.size, least=1)
        check_time("Batch: within", self.within, may_be_zero=True)
        need(self.within <= LONGEST, "Batch: within", "a minute at most", self.within)
