"""The leaders of separate consumer groups balance the workers across topics. No server."""

from collections import Counter
from contextlib import ExitStack
from types import SimpleNamespace

import pytest
from aiokafka.coordinator.assignors.sticky.sticky_assignor import StickyPartitionAssignor

from reliamq_kafka.catalog.declarations import Declarations
from reliamq_kafka.consuming.assignor import Workload, sticky_assignor
from reliamq_kafka.settings import read_settings

TOPICS = [f"topic-{number}" for number in range(30)]


@pytest.fixture
def new_worker():
    """Returns a worker's assignor for each topic."""
    with ExitStack() as stack:

        def create(name, topics=TOPICS):
            workload = Workload(read_settings("kafka://127.0.0.1", {"instance_id": name}), Declarations())
            for topic in topics:
                stack.enter_context(workload.including(topic, "g"))
            return {topic: sticky_assignor(workload, topic, "g") for topic in topics}

        yield create


def rebalance(workers, partitions, topics=TOPICS):
    """Return the owner of each partition. The workers take turns as the leader."""
    owners = {}
    for index, topic in enumerate(topics):
        cluster = SimpleNamespace(topics={topic}.copy, partitions_for_topic=lambda _: set(range(partitions)))
        members = {name: worker[topic].metadata([topic]) for name, worker in workers.items()}
        leader = list(workers.values())[index % len(workers)]

        for name, assignment in leader[topic].assign(cluster, members).items():
            workers[name][topic].on_assignment(assignment)
            assert owners.keys().isdisjoint(assignment.partitions())
            owners |= dict.fromkeys(assignment.partitions(), name)

    assert len(owners) == partitions * len(topics)
    return owners


@pytest.mark.parametrize(("partitions", "tolerance"), [(1, 1), (12, 3)])
def test_workers_that_join_one_by_one_get_even_loads_and_move_few_partitions(new_worker, partitions, tolerance):
    workers = {}
    history = []
    for name in "abcdefgh":
        workers[name] = new_worker(name)
        history.append(rebalance(workers, partitions))

    loads = Counter(history[-1].values())
    assert max(loads.values()) - min(loads[name] for name in workers) <= tolerance
    assert len(history[-1].items() - history[-2].items()) <= 2.5 * loads["h"]
    assert rebalance(workers, partitions) == history[-1]


def test_the_partition_of_an_only_subscription_stays_with_its_owner(new_worker):
    workers = {}
    for name in "abcdefgh":
        workers[name] = new_worker(name, ["orders"])
        assert rebalance(workers, 1, ["orders"]) == {("orders", 0): "a"}


def test_the_plain_sticky_assignor_of_released_versions_reads_the_previous_assignments(new_worker, caplog):
    workers = {name: new_worker(name) for name in "ab"}
    before = rebalance(workers, 2)

    workers["released"] = {topic: type("Sticky", (StickyPartitionAssignor,), {}) for topic in TOPICS}
    workers["new"] = new_worker("new")

    assert rebalance(workers, 2) == before
    assert "Could not parse" not in caplog.text
