from pathlib import Path

import pytest

from tests.support.brokers import (
    broker as broker,
    topic as topic,
)

ON_REDIS = {
    "test_clean_stops_under_load_repeat_nothing_and_leave_nothing_behind",
    "test_members_that_come_and_go_lose_nothing_keep_keys_in_order_and_double_no_effect",
    "test_a_message_that_kills_its_process_ends_as_a_dead_letter_and_its_neighbours_are_handled",
    "test_the_slow_head_of_a_killed_worker_comes_again_and_its_fast_tail_does_not",
}
"""What takes long; on the other brokers, whose own tests take longer, it is a long form."""


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Mark the long forms."""
    for item in items:
        name, _, broker = item.name.partition("[")
        if item.path.parent == Path(__file__).parent and name in ON_REDIS and "redis" not in broker:
            item.add_marker(pytest.mark.soak)
