"""A broker migration under seeded random faults. `SIMULATION_SEED=n` replays one run."""

import os
import secrets

import pytest

from tests.system.simulation.migration import MigrationSimulation
from tests.system.simulation.simulation import SEED_VARIABLE

SEEDS = [int(os.environ[SEED_VARIABLE])] if os.environ.get(SEED_VARIABLE) else range(1, 9)


def simulate(seed):
    simulation = MigrationSimulation(seed)
    try:
        simulation.run()
    finally:
        print(*simulation.trace, f"{SEED_VARIABLE}={seed}", sep="\n")  # noqa: T201
    return simulation.violations


@pytest.mark.full
@pytest.mark.parametrize("seed", SEEDS)
def test_random_faults_during_a_migration_cause_no_loss_or_reordering(seed):
    """M1 M3"""
    assert simulate(seed) == []


@pytest.mark.soak
@pytest.mark.parametrize("repetition", range(100))
def test_new_seeds_find_no_loss_or_reordering_in_a_migration(repetition):
    assert simulate(secrets.randbits(32)) == []


@pytest.mark.full
def test_the_simulation_finds_a_cutover_without_a_drain(monkeypatch):
    async def skip_drain(barrier):
        return True

    monkeypatch.setattr("reliamq.deployment.migration.barrier.Barrier.wait_until_drained", skip_drain)

    assert any(simulate(seed) for seed in range(1, 9))
