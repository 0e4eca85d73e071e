"""Divides `make soak` into parts. Each test belongs to exactly one."""

from __future__ import annotations

from pathlib import PurePosixPath

import pytest

FOLDERS = ("backends", "core", "integrations", "system")
"""The parts with the soak tests of a folder. They run in parallel, on all clusters."""
BROKERS = ("embedded", "kafka", "rabbitmq", "redis", "valkey")
ENDURANCE = (
    "outbox",
    *(f"long-{broker}" for broker in BROKERS),
    *(f"proofs-{broker}" for broker in BROKERS),
)
"""The parts with the tests of this package. They run one test at a time."""
PARTS = (*FOLDERS, *ENDURANCE)


def part_of(item: pytest.Item) -> str:
    """Return the part that runs a test."""
    path = PurePosixPath(item.nodeid.partition("::")[0])
    if path.parent != PurePosixPath("tests/system/soak"):
        return path.parts[1] if path.parts[1] in FOLDERS else "system"

    if path.name == "test_outbox.py" and not item.name.startswith("test_the_proof_"):
        return "outbox"

    group = item.get_closest_marker("xdist_group")
    broker = group.args[0] if group is not None and group.args[0] in BROKERS else "embedded"
    is_large_proof = item.name.startswith("test_twenty_thousand_messages_")
    return f"proofs-{broker}" if is_large_proof else f"long-{broker}"
