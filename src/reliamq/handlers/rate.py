"""How often a handler may be called, by all workers of its group together."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import timedelta

from reliamq.spi.arguments import check_time, check_whole_number, need

__all__ = ["Rate"]

LONGEST, MOST_CALLS = timedelta(days=1), 10**9


@dataclass(frozen=True, slots=True)
class Rate:
    """Limits the calls of a handler over all workers.  Messages wait in order for their turn, and no attempt counts.

    calls: how many calls may begin in the time `per`, which is a day at most.  They are spread evenly over that time.
        A batch is one call.
    Raises ConfigurationError that names the wrong field.
    """

    calls: int
    per: timedelta = timedelta(seconds=1)

    def __post_init__(self) -> None:
        check_whole_number("Rate: calls", self.calls, least=1)
        need(self.calls <= MOST_CALLS, "Rate: calls", f"at most {MOST_CALLS:,}", self.calls)
        check_time("Rate: per", self.per)
        need(self.per <= LONGEST, "Rate: per", "a day at most", self.per)
