"""A message's time is formatted as RFC 3339, as CloudEvents requires, and survives a round trip."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta, timezone

from hypothesis import example, given, strategies as st

from reliamq.spi import rfc3339

zones = st.just(UTC) | st.integers(-23 * 60, 23 * 60).map(lambda minutes: timezone(timedelta(minutes=minutes)))


@given(st.datetimes(timezones=zones))
@example(datetime(1, 1, 1, tzinfo=UTC))
@example(datetime(2026, 12, 1, 23, 59, 59, 7, tzinfo=UTC))
@example(datetime(9999, 12, 31, 23, 59, 59, 999_999, tzinfo=UTC))
def test_a_time_is_written_as_the_standard_library_writes_it(time: datetime) -> None:
    assert rfc3339(time) == time.isoformat()
    assert datetime.fromisoformat(rfc3339(time)) == time


class NanosecondTime(datetime):
    """Formats nanoseconds, like a pandas timestamp."""

    def isoformat(self, *_: object, **__: object) -> str:
        return f"{datetime.isoformat(self.replace(microsecond=0, tzinfo=None))}.000000123+00:00"


def test_a_nanosecond_time_does_not_affect_other_times_in_the_same_second() -> None:
    rfc3339(NanosecondTime(2026, 1, 1, 0, 0, 0, 1, tzinfo=UTC))
    time = datetime(2026, 1, 1, 0, 0, 0, 7, tzinfo=UTC)
    assert rfc3339(time) == time.isoformat()
