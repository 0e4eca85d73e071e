"""The check finds each kind of violation."""

import pytest

from tests.system.scale.checker import Effect, wrong_effects
from tests.system.scale.report import Phase, Report
from tests.system.scale.traffic import Request

KEYS = {0: "a", 1: "a", 2: "b"}


@pytest.mark.parametrize(
    ("numbers", "expected"),
    [
        ([2, 0, 1], {}),
        ([0, 2], {"lost": [1]}),
        ([0, 1, 2, 0], {"duplicated": [0]}),
        ([1, 2, 0], {"reordered": [0]}),
        ([0, 1, 2, 3], {"applied without a commit": [3]}),
    ],
)
def test_wrong_effects_are_found(numbers: list[int], expected: dict[str, list[int]]) -> None:
    effects = [Effect(number, "worker", 1.0 if number in KEYS else None) for number in numbers]

    assert wrong_effects(KEYS, effects) == expected


@pytest.mark.parametrize(
    ("workers", "expected"),
    [("aaaabc", []), ("aabb", ["steady: c had no work"]), ("aaaaaabc", ["steady: a had 2.25 times the mean"])],
)
def test_uneven_work_is_a_violation(workers: str, expected: list[str]) -> None:
    phase = Phase("steady", effects=[Effect(0, worker, 1.0) for worker in workers], balanced_workers=list("abc"))

    assert list(Report([phase], {}, "").violations()) == expected


def test_wrong_effects_and_failed_requests_are_violations() -> None:
    phase = Phase("backlog", requests=[Request({}, 1.0, None), Request({}, 1.0, "HTTP 500")])

    assert list(Report([phase], {"lost": [4, 7]}, "").violations()) == [
        "2 events were lost, such as [4, 7]",
        "backlog: 1 requests failed, such as ['HTTP 500']",
    ]
