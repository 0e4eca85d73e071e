"""How long a worker postpones a message that was published with a delay."""

from datetime import UTC, datetime, timedelta

import pytest

from reliamq import Message
from reliamq.topics.delay import delay_left, due_header

PUBLISHED_AT = datetime(2030, 1, 1, tzinfo=UTC)
DELAY = timedelta(minutes=1)


@pytest.mark.parametrize(
    ("worker_clock", "postponed_for"),
    [
        (timedelta(minutes=2), None),
        (timedelta(seconds=20), timedelta(seconds=40)),
        (timedelta(seconds=-3), timedelta(seconds=63)),
        (timedelta(days=-3), timedelta(seconds=70)),
    ],
)
def test_a_slow_clock_postpones_a_message_for_little_more_than_its_delay(worker_clock, postponed_for):
    headers = due_header("orders", DELAY, PUBLISHED_AT.timestamp())
    message = Message("orders", b"", "1", "Order", "tests", PUBLISHED_AT, headers=headers)

    assert delay_left(message, (PUBLISHED_AT + worker_clock).timestamp()) == postponed_for
