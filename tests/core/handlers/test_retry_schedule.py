"""Retry delays grow up to their ceiling, and their sum bounds the deduplication window (C6, I5)."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta

import pytest
from hypothesis import example, given, strategies as st

from reliamq.handlers import Backoff
from reliamq.spi import ConfigurationError

DAY = timedelta(days=1)
TICK = timedelta(microseconds=2)  # the rounding error between float seconds and a timedelta
short = st.timedeltas(min_value=timedelta(0), max_value=timedelta(minutes=10))


@st.composite
def policies(draw: st.DrawFn) -> Backoff:
    first = draw(short)
    return Backoff(
        attempts=draw(st.integers(1, 200)),
        first=first,
        factor=draw(st.one_of(st.floats(1, 1e30), st.floats(1, 3), st.integers(1, 10))),
        ceiling=first + draw(st.timedeltas(min_value=timedelta(0), max_value=timedelta(days=30))),
        jitter=draw(st.floats(0, 1)),
    )


@pytest.mark.full
@given(policy=policies(), failures=st.integers(1, 5_000))
def test_a_delay_is_between_its_jitters_bounds_and_below_the_ceiling(policy: Backoff, failures: int) -> None:
    without_jitter = Backoff(attempts=1, first=policy.first, factor=policy.factor, ceiling=policy.ceiling, jitter=0)
    full = without_jitter.delay(failures)

    delay = policy.delay(failures)

    assert full * (1 - policy.jitter) - TICK <= delay <= full + TICK
    assert full <= policy.ceiling + TICK


@pytest.mark.full
@given(policy=policies(), failures=st.integers(1, 5_000))
def test_delays_without_jitter_never_shrink_and_start_with_the_first(policy: Backoff, failures: int) -> None:
    without_jitter = Backoff(first=policy.first, factor=policy.factor, ceiling=policy.ceiling, jitter=0)

    assert without_jitter.delay(1) == policy.first
    assert without_jitter.delay(failures) <= without_jitter.delay(failures + 1)


@given(first=st.timedeltas(min_value=timedelta(seconds=1), max_value=timedelta(minutes=1)), factor=st.floats(1.01, 10))
def test_every_growing_schedule_reaches_its_ceiling(first: timedelta, factor: float) -> None:
    policy = Backoff(first=first, factor=factor, ceiling=first * 100, jitter=0)

    assert policy.delay(1_000) == policy.ceiling


@pytest.mark.full
@given(own=policies(), other=policies(), errors=st.lists(st.sampled_from([OSError(), ValueError()]), min_size=200))
@example(Backoff(jitter=0), Backoff(3, DAY, ceiling=DAY, jitter=0), [OSError(), OSError(), *[ValueError()] * 6])
def test_the_longest_time_is_not_below_the_delays_after_any_errors(
    own: Backoff, other: Backoff, errors: list[Exception]
) -> None:
    policy = replace(own, on={OSError: other})
    waited = timedelta(0)
    for failures, error in enumerate(errors, 1):
        counting = policy.policy_for(error)
        if failures >= counting.attempts:
            break
        waited += counting.delay(failures)

    assert waited <= policy.longest() + TICK * len(errors)


@pytest.mark.full
@given(own=policies(), other=policies())
def test_the_longest_time_counts_policies_for_exceptions_and_the_most_specific_one_is_chosen(
    own: Backoff, other: Backoff
) -> None:
    policy = Backoff(attempts=own.attempts, first=own.first, ceiling=own.ceiling, on={OSError: other})

    assert policy.longest() >= other.longest()
    assert policy.policy_for(ConnectionError()) is other
    assert policy.policy_for(ValueError()) is policy


@pytest.mark.full
@given(delay=short, limit=short)
def test_retries_are_blocking_up_to_the_configured_delay(delay: timedelta, limit: timedelta) -> None:
    assert Backoff(keep_order_up_to=limit).keeps_order(delay) is (delay <= limit)


@pytest.mark.parametrize(
    "invalid",
    [
        {"attempts": 0},
        {"first": timedelta(seconds=-1)},
        {"factor": 0.5},
        {"ceiling": timedelta(milliseconds=1)},
        {"jitter": 1.5},
    ],
)
def test_a_policy_out_of_range_is_refused_by_name(invalid: dict[str, object]) -> None:
    with pytest.raises(ConfigurationError, match=next(iter(invalid))):
        Backoff(**invalid)  # type: ignore[arg-type]


def test_the_total_delay_of_nearly_unlimited_attempts_is_computed_quickly() -> None:
    """Adding the delays one by one would take hours."""
    assert Backoff(attempts=10**12, factor=3, ceiling=timedelta(days=1)).longest() > timedelta(days=10**6)
    assert Backoff(attempts=60, ceiling=timedelta.max).longest() > timedelta(days=10**6)
