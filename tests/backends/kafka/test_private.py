"""Lists the private names of aiokafka that reliamq uses, and fails if an upgrade removes one."""

from __future__ import annotations

import ast
import inspect
from collections.abc import Iterator
from pathlib import Path

import pytest
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer
from aiokafka.admin import AIOKafkaAdminClient
from aiokafka.client import AIOKafkaClient
from aiokafka.conn import AIOKafkaConnection, ScramAuthenticator
from aiokafka.consumer.fetcher import Fetcher, FetchResult, PartitionRecords
from aiokafka.consumer.group_coordinator import GroupCoordinator
from aiokafka.consumer.subscription_state import Assignment, SubscriptionState, TopicPartitionState
from aiokafka.producer.message_accumulator import BatchBuilder
from aiokafka.producer.transaction_manager import TransactionManager
from aiokafka.record.default_records import _DefaultRecordBatchPy
from aiokafka.record.memory_records import _MemoryRecordsPy

import reliamq_kafka

USED: dict[type, tuple[str, ...]] = {
    AIOKafkaClient: (
        "_conns",
        "_md_synchronizer",
        "_metadata_update",
        "_sync_task",
        "_wait_on_metadata",
        "bootstrap",
        "ready",
    ),
    AIOKafkaConnection: ("_writer",),
    ScramAuthenticator: ("step",),
    AIOKafkaAdminClient: ("_client",),
    AIOKafkaProducer: ("_closed", "_sender", "_txn_manager"),
    TransactionManager: ("_sequence_numbers", "set_pid_and_epoch"),
    BatchBuilder: ("_builder", "_relative_offset"),
    AIOKafkaConsumer: ("_client", "_closed", "_coordinator", "_fetcher", "_subscription"),
    GroupCoordinator: (
        "_do_commit_offsets",
        "_do_heartbeat",
        "_group_instance_id",
        "coordinator_dead",
        "coordinator_id",
        "ensure_coordinator_known",
        "generation",
        "group_id",
        "member_id",
        "request_rejoin",
    ),
    Fetcher: (
        "_in_flight",
        "_notify",
        "_prefetch_backoff",
        "_records",
        "_update_fetch_positions",
        "_wait_consume_future",
        "error_future",
    ),
    PartitionRecords: ("_records",),
    FetchResult: ("_partition_records",),
    SubscriptionState: (
        "assign_from_subscribed",
        "assigned_partitions",
        "begin_reassignment",
        "reassignment_in_progress",
        "subscription",
        "wait_for_assignment",
    ),
    Assignment: ("all_consumed_offsets", "state_value"),
    TopicPartitionState: ("awaiting_reset", "has_valid_position", "position"),
    _MemoryRecordsPy: ("_next_slice",),
    _DefaultRecordBatchPy: ("_buffer", "_maybe_uncompress", "_next_record_index", "_pos"),
}
OWN = {"_batch", "_raw"}
PACKAGE = Path(reliamq_kafka.__file__).parent


def private_names(module: Path, *, also_of_self: bool) -> Iterator[str]:
    for node in ast.walk(ast.parse(module.read_text())):
        is_private = isinstance(node, ast.Attribute) and node.attr.startswith("_") and not node.attr.startswith("__")
        if is_private and (also_of_self or ast.unparse(node.value) not in ("self", "super()")):
            yield node.attr


@pytest.mark.parametrize("part", USED, ids=lambda part: part.__name__)
def test_aiokafka_still_has_each_private_name_that_is_used(part: type) -> None:
    source = inspect.getsource(part)
    assert [name for name in USED[part] if not hasattr(part, name) and f"self.{name}" not in source] == []


def test_private_names_are_used_in_one_package_and_listed_here() -> None:
    private = set(PACKAGE.glob("wire/private/*.py"))
    named = {name for names in USED.values() for name in names if name.startswith("_")}
    assert {name for module in private for name in private_names(module, also_of_self=True)} - OWN == named
    for module in set(PACKAGE.rglob("*.py")) - private:
        assert not list(private_names(module, also_of_self=False)), module
