"""Evaluates a cron expression in a time zone. All times are whole seconds since the Unix epoch."""

from __future__ import annotations

import re
import time
import zlib
from collections.abc import Iterator
from datetime import UTC, datetime
from itertools import takewhile
from typing import Any
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from reliamq.spi import ConfigurationError
from reliamq.spi.arguments import need, shown

__all__ = ["Times"]

FORM = "a cron expression (minute, hour, day, month, weekday), such as '0 3 * * *'"
ALIASES = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}
UNTIL_SUNDAY = re.compile(r"\b([1-6]|MON|TUE|WED|THU|FRI|SAT)-(?:SUN|0)\b", re.IGNORECASE)


class Times:
    """The due times of a cron expression.

    Attributes:
        rule: A checksum that changes with the expression or the time zone.

    Raises:
        ConfigurationError: The expression or the time zone is invalid.
    """

    def __init__(self, expression: str, zone: str | ZoneInfo) -> None:
        from cronsim import CronSimError

        need(isinstance(expression, str), "every: expression", FORM, expression)
        self.expression = _normalized(expression)
        self.zone = _zone_of(zone)

        try:
            first = next(self.after(int(time.time())), None)
        except CronSimError as error:
            raise ConfigurationError(f"every: expression must be {FORM}, not {shown(expression)}: {error}") from error
        need(first is not None, "every: expression", "an expression that matches within 50 years", expression)

        self.rule = zlib.crc32(f"{self.expression} {self.zone.key}".encode())

    def after(self, moment: int) -> Iterator[int]:
        """Yield the due times after `moment`, in ascending order."""
        from cronsim import CronSim

        for found in CronSim(self.expression, datetime.fromtimestamp(moment, self.zone)):
            # In the hour that repeats when daylight saving time ends, cronsim yields the first hour's times again
            if found.timestamp() > moment:
                moment = int(found.timestamp())
                yield moment

    def between(self, since: int, until: int) -> Iterator[int]:
        """Yield the times after `since`, up to and including `until`."""
        return takewhile(lambda moment: moment <= until, self.after(since))

    def includes(self, moment: int) -> bool:
        """Return whether `moment` is a due time."""
        return any(self.between(moment - 1, moment))

    def last_between(self, since: int, until: int) -> int | None:
        """Return the last time of `between`, or None."""
        # Search backwards in growing spans, because a long downtime may contain millions of due times
        span = 1
        while (last := max(self.between(max(since, until - span), until), default=None)) is None:
            if until - span <= since:
                break
            span *= 4
        return last


def _normalized(expression: str) -> str:
    """Return an expression in the form that cronsim reads."""
    fields = re.sub(r"\s*,\s*", ",", expression).split()
    if len(fields) == 1 and fields[0].startswith("@"):
        alias = fields[0].lower()
        need(alias in ALIASES, "every: expression", f"{FORM}, or one of {', '.join(ALIASES)}", expression)
        return ALIASES[alias]

    if fields:
        fields[-1] = UNTIL_SUNDAY.sub(r"\1-7", fields[-1])  # a range must ascend, and Sunday is both 0 and 7
    return " ".join(fields)


def _zone_of(zone: object) -> ZoneInfo:
    name: Any = "UTC" if zone is UTC else zone.key if isinstance(zone, ZoneInfo) else zone
    try:
        return ZoneInfo(name)
    except (ZoneInfoNotFoundError, ValueError, TypeError, OSError) as error:
        wanted = "the name of a time zone, such as 'Europe/Berlin' (install tzdata if the system has no time zones)"
        raise ConfigurationError(f"every: zone must be {wanted}, not {shown(zone)}") from error
