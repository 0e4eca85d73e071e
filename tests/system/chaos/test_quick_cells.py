"""A few cells of the matrix that are quick enough for `make test-full`."""

import pytest

from tests.system.chaos.infrastructure import sandbox
from tests.system.chaos.runner import run_broker

CELLS = {
    "nats": ["broker-restore"],
    "embedded": ["database-power-cut", "unreplicated-commits"],
}


@pytest.mark.timeout(900)
@pytest.mark.xdist_group("chaos")
@pytest.mark.parametrize("broker", CELLS)
@pytest.mark.full
def test_the_guarantees_hold_under_faults(broker, tmp_path):
    if reason := sandbox.missing_requirement():
        pytest.skip(reason)

    report = []
    results = list(run_broker(broker, CELLS[broker], seed=1, folder=tmp_path, say=report.append))

    assert [result.fault for result in results] == CELLS[broker]
    assert not any(result.failures for result in results), "\n".join(report)
    assert all(result.produced > 0 and result.reconciliations > 0 for result in results)
