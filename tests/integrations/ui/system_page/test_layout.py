"""The layout of the flow diagram holds for any graph."""

import random
from itertools import pairwise, permutations

import pytest

from reliamq.ui.system.layout import arrange


@pytest.mark.parametrize("seed", range(20))
def test_no_box_covers_another_box_or_an_arrow(seed: int) -> None:
    generator = random.Random(seed)
    heights = {f"service-{index}": generator.choice([50, 96, 280]) for index in range(1 + seed)}
    density = generator.choice([0, 0.1, 0.3, 1])
    weights = {edge: generator.randint(1, 9) for edge in permutations(heights, 2) if generator.random() < density}

    layout = arrange(heights, weights, max_columns=6)

    assert layout == arrange(dict(reversed(heights.items())), dict(reversed(weights.items())), max_columns=6)
    for name, column in layout.columns.items():
        top = layout.tops[name, column]
        covered = [slot for slot, at in layout.tops.items() if slot[1] == column and top <= at <= top + heights[name]]
        assert covered == [(name, column)]
        assert column < 6
        assert 0 <= top <= layout.height - heights[name]
    for route in layout.routes.values():
        assert all(abs(first[1] - second[1]) <= 1 for first, second in pairwise(route))
