"""Workers keep going on a slow broker, and catch up afterwards. All times are virtual."""

import pytest

from tests.system.simulation.slowness import FAULTS, SlownessSimulation

pytestmark = [pytest.mark.full, pytest.mark.timeout(600)]


@pytest.mark.parametrize("fault", FAULTS)
def test_effects_keep_arriving_and_the_backlog_is_soon_gone(fault):
    """C17"""
    figures = SlownessSimulation(FAULTS[fault], seed=1).run()

    assert (figures.lost, figures.reordered) == (0, 0), figures
    assert figures.load_meanwhile <= 1, figures
    assert figures.resume_seconds <= 10, figures
    assert figures.normal_seconds <= 60, figures
    if fault != "freeze":
        assert figures.pause_seconds <= 10, figures
        assert figures.done_meanwhile >= 0.25, figures
