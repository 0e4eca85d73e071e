"""The watermark never passes a pending position, never decreases, and reaches the last position (C1, C12)."""

from __future__ import annotations

import pytest
from hypothesis import given, strategies as st

from reliamq.parts.watermark import Watermark

gaps = st.lists(st.integers(1, 5), min_size=1, max_size=40)


@pytest.mark.full
@given(gaps=gaps, data=st.data())
def test_the_watermark_is_always_the_end_of_the_finished_prefix(gaps: list[int], data: st.DataObject) -> None:
    positions = [sum(gaps[: count + 1]) for count in range(len(gaps))]
    watermark = Watermark()
    delivered = []
    finished = set()
    settled = None
    to_deliver = list(positions)
    while to_deliver or set(delivered) - finished:
        pending = [position for position in delivered if position not in finished]
        if to_deliver and (not pending or data.draw(st.booleans())):
            delivered.append(to_deliver.pop(0))
            watermark.deliver(delivered[-1])
        else:
            done = data.draw(st.sampled_from(pending))
            finished.add(done)
            watermark.finish(done)
        expected = _prefix(delivered, finished)
        moved = watermark.advance()
        assert moved == (expected if expected != settled else None)
        settled = expected
        assert len(watermark) == len([position for position in delivered if settled is None or position > settled])
    assert settled == positions[-1]


def _prefix(delivered: list[int], finished: set[int]) -> int | None:
    last = None
    for position in delivered:
        if position not in finished:
            return last
        last = position
    return last


@pytest.mark.full
@given(gaps=gaps, unknown=st.lists(st.integers(-10, 300)))
def test_finishing_a_position_twice_or_an_unknown_position_changes_nothing(gaps: list[int], unknown: list[int]) -> None:
    positions = [sum(gaps[: count + 1]) for count in range(len(gaps))]
    watermark = Watermark()
    for position in positions:
        watermark.deliver(position)
    for position in unknown:
        if position not in positions:
            watermark.finish(position)
    assert watermark.advance() is None

    for position in positions + positions:
        watermark.finish(position)

    assert watermark.advance() == positions[-1]
    assert watermark.advance() is None
    assert len(watermark) == 0


@given(first=st.integers(), step=st.integers(0, 100), finished=st.booleans())
def test_a_position_that_does_not_increase_is_refused_even_if_none_is_pending(
    first: int, step: int, finished: bool
) -> None:
    watermark = Watermark()
    watermark.deliver(first)
    if finished:
        watermark.finish(first)
        assert watermark.advance() == first

    with pytest.raises(ValueError, match="delivered after"):
        watermark.deliver(first - step)
