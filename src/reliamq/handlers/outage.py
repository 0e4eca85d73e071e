"""Which errors of a handler mean that another system is down, and how long the handler pauses then."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import timedelta

from reliamq.spi.arguments import check_time, check_whole_number, need

__all__ = ["Outage"]

LONGEST = timedelta(days=1)


@dataclass(frozen=True, slots=True)
class Outage:
    """Pauses a handler while the system that it calls is down.  Its messages wait in order, and no attempt counts.

    on: the exception class that means an outage, or a tuple of such classes.  The handler's `timeout` is a
        TimeoutError.  `DeadLetter`, `RetryAfter` and the classes in `Backoff.never` never mean an outage.
    after: after how many such failures in a row the handler pauses in this worker.
    pause: how long it pauses before one message tries.  Each try that fails doubles the pause, up to `longest_pause`,
        which is a day at most.
    patience: after this time the failures of a message count, because nothing shows that it is not itself at fault.
        The success of other messages does not shorten this time, because they may not have needed the system.
    Raises ConfigurationError that names the wrong field.
    """

    on: type[Exception] | tuple[type[Exception], ...]
    after: int = 3
    pause: timedelta = timedelta(seconds=10)
    longest_pause: timedelta = timedelta(minutes=5)
    patience: timedelta = timedelta(hours=1)

    def __post_init__(self) -> None:
        kinds = self.on if isinstance(self.on, tuple) else (self.on,)
        fine = bool(kinds) and all(isinstance(kind, type) and issubclass(kind, Exception) for kind in kinds)
        need(fine, "Outage: on", "an exception class, such as ConnectionError, or a tuple of such classes", self.on)
        check_whole_number("Outage: after", self.after, least=1)
        check_time("Outage: pause", self.pause)
        check_time("Outage: longest_pause", self.longest_pause)
        check_time("Outage: patience", self.patience)
        wanted = f"from pause={self.pause} up to a day"
        need(self.pause <= self.longest_pause <= LONGEST, "Outage: longest_pause", wanted, self.longest_pause)
