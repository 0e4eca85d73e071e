"""Partitions spread evenly over the workers, within each group and across groups."""

from collections import Counter

import pytest

from reliamq_rabbitmq.consuming.assignment import owners_of


def assign(workers: tuple[str, ...], topics: int, partitions: int) -> list[str]:
    return [workers[owner] for rank in range(topics) for owner in owners_of(workers, partitions, rank)]


def workers_of(seed: int, count: int = 8) -> tuple[str, ...]:
    return tuple(f"{number}-{seed}" for number in range(count))


@pytest.mark.parametrize(("topics", "partitions"), [(8, 1), (10, 1), (30, 1), (2, 4), (30, 4)])
def test_every_worker_has_work_and_none_has_twice_the_mean(topics: int, partitions: int) -> None:
    for seed in range(20):
        loads = Counter(assign(workers_of(seed), topics, partitions))

        assert len(loads) == 8
        assert max(loads.values()) < 2 * topics * partitions / 8


def test_each_group_is_spread_evenly_too() -> None:
    for rank in range(20):
        assert sorted(Counter(owners_of(workers_of(0, 3), 8, rank)).values()) == [2, 3, 3]


def test_most_partitions_stay_when_the_oldest_worker_leaves() -> None:
    before = assign(workers_of(0), 100, 4)
    after = assign(workers_of(0)[1:], 100, 4)

    assert sum(old != new for old, new in zip(before, after, strict=True)) < len(before) / 3


def test_the_owners_never_change_between_versions() -> None:
    assert "".join(assign(tuple("abc"), 24, 2)) == "abcabccbbabcabcaaccbbcacbcbacaacaccaabbcbacaabcb"
