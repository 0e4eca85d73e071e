"""Moves most conformance tests of optional capabilities to `make test-full` on the brokers that need a server."""

import pytest

from tests.support.selection import tier_of

MAIN_PATHS = {
    "test_all_backends_of_a_broker_read_the_same_identity",
    "test_a_deleted_group_is_gone_and_all_other_groups_keep_their_messages",
}


def pytest_itemcollected(item: pytest.Function) -> None:
    is_optional = item.function.__module__.startswith("reliamq.testing.conformance._optional.")
    if is_optional and item.originalname not in MAIN_PATHS and tier_of(item) == "test":
        item.add_marker(pytest.mark.full)
