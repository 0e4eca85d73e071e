"""The leaders of separate consumer groups balance the workers across topics. No server."""

from collections import Counter
from contextlib import ExitStack
from functools import partial
from types import SimpleNamespace

import pytest
from aiokafka.coordinator.assignors.sticky.sticky_assignor import StickyPartitionAssignor

from reliamq_kafka.catalog.declarations import Declarations
from reliamq_kafka.consuming.assignor import Workload, sticky_assignor
from reliamq_kafka.consuming.cooperation import Claim, Terms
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


class CooperativeMember:
    """Claims what it was assigned, except for the revoked partitions that are not `busy`."""

    def __init__(self, busy=()):
        self.busy = set(busy)
        self.assigned = set()
        self.terms = Terms()
        self.assignor = sticky_assignor(None, "orders", "g", self._claim, partial(setattr, self, "terms"))

    def _claim(self):
        held = self.assigned - (self.terms.revoked - self.busy)
        return Claim(partitions=sorted(held, key=lambda number: number not in self.busy))


def rebalance_cooperatively(*members, partitions=4):
    rebalance({str(index): {"orders": member.assignor} for index, member in enumerate(members)}, partitions, ["orders"])
    for member in members:
        member.assigned = {part.partition for part in member.assignor.member_assignment}


def test_a_claimed_partition_moves_only_after_its_owner_has_released_it():
    old = CooperativeMember(busy=range(4))
    new = CooperativeMember()
    rebalance_cooperatively(old)

    for _ in range(2):
        rebalance_cooperatively(new, old)
        assert (len(old.assigned), len(old.terms.revoked), new.assigned) == (4, 2, set())

    revoked = old.terms.revoked
    old.busy.clear()
    rebalance_cooperatively(new, old)
    assert (new.assigned, new.terms) == (revoked, Terms(is_cooperative=True, has_peers=True))


def test_partitions_with_long_jobs_are_the_last_to_move():
    old = CooperativeMember(busy=[1, 3])
    rebalance_cooperatively(old)

    rebalance_cooperatively(old, CooperativeMember())

    assert old.terms.revoked == {0, 2}


def test_a_released_version_gets_no_claimed_partition_and_makes_its_group_eager():
    old = CooperativeMember(busy=range(4))
    rebalance_cooperatively(old)
    released = SimpleNamespace(assignor=type("Sticky", (StickyPartitionAssignor,), {}))

    rebalance_cooperatively(old, released)

    assert (released.assigned, old.terms.is_cooperative) == (set(), False)
