"""Finds the times that a cron expression names in a time zone.  All times are whole seconds since 1970."""

from __future__ import annotations

import time
import zlib
from collections.abc import Iterator
from datetime import datetime
from itertools import takewhile
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from reliamq.spi import ConfigurationError
from reliamq.spi.arguments import need, shown

__all__ = ["Times"]

FORM = "a cron expression (minute, hour, day, month, weekday), such as '0 3 * * *'"


class Times:
    """The times of a schedule.  Raises ConfigurationError that names the wrong argument.

    rule: a number that changes when the expression or the zone does.
    """

    def __init__(self, expression: str, zone: str) -> None:
        from cronsim import CronSimError

        need(isinstance(expression, str), "every: expression", FORM, expression)
        self.expression, self.zone = " ".join(expression.split()), _zone_named(zone)
        try:
            first = next(self.after(int(time.time())), None)
        except CronSimError as error:
            raise ConfigurationError(f"every: expression must be {FORM}, not {shown(expression)}: {error}") from error
        need(first is not None, "every: expression", "one whose time comes within 50 years", expression)
        self.rule = zlib.crc32(f"{self.expression} {zone}".encode())

    def after(self, moment: int) -> Iterator[int]:
        """Yield the times after a moment, in their order."""
        from cronsim import CronSim

        for found in CronSim(self.expression, datetime.fromtimestamp(moment, self.zone)):
            # From within the second of two equal hours, cronsim finds the times of the first one again
            if found.timestamp() > moment:
                moment = int(found.timestamp())
                yield moment

    def between(self, since: int, until: int) -> Iterator[int]:
        """Yield the times after ``since``, up to and including ``until``."""
        return takewhile(lambda moment: moment <= until, self.after(since))

    def last_between(self, since: int, until: int) -> int | None:
        """Return the last time of :meth:`between`, or None."""
        # It looks back further and further, because a long standstill may have millions of times
        span = 1
        while (last := max(self.between(max(since, until - span), until), default=None)) is None:
            if until - span <= since:
                break
            span *= 4
        return last


def _zone_named(name: str) -> ZoneInfo:
    try:
        return ZoneInfo(name)
    except (ZoneInfoNotFoundError, ValueError, TypeError, OSError) as error:
        wanted = "the name of a time zone, such as 'Europe/Berlin' (a system without any needs the package tzdata)"
        raise ConfigurationError(f"every: zone must be {wanted}, not {shown(name)}") from error
