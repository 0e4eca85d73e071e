"""A simulated operator changes two running services. `SIMULATION_SEED=n` replays one run."""

import os

import pytest

from reliamq.consuming.peers import Peers
from tests.system.simulation.operations.plan import WEIGHTS, choose_steps
from tests.system.simulation.operations.simulation import OperatorSimulation
from tests.system.simulation.simulation import SEED_VARIABLE

QUICK_SEEDS = (21, 29)
FULL_SEEDS = range(1, 31)
SOAK_SEEDS = range(1, 1001)


def seeds():
    if os.environ.get(SEED_VARIABLE):
        return [int(os.environ[SEED_VARIABLE])]

    marks = dict.fromkeys(SOAK_SEEDS, pytest.mark.soak)
    marks |= dict.fromkeys(FULL_SEEDS, pytest.mark.full)
    marks |= dict.fromkeys(QUICK_SEEDS, ())
    return [pytest.param(seed, marks=mark) for seed, mark in marks.items()]


def simulate(seed):
    simulation = OperatorSimulation(seed)
    try:
        simulation.run()
    finally:
        print(*simulation.trace.lines, f"{SEED_VARIABLE}={seed}", sep="\n")  # noqa: T201
    return simulation


def is_found(violation, actions):
    """Return whether one of the first seeds that contain these consecutive actions has the violation."""
    matching = [seed for seed in SOAK_SEEDS if actions in ", ".join(map(" ".join, choose_steps(seed)))]
    return any(found.startswith(violation) for seed in matching[:20] for found in simulate(seed).violations)


@pytest.mark.parametrize("seed", seeds())
def test_random_operations_neither_lose_nor_repeat_an_effect(seed):
    simulation = simulate(seed)

    assert simulation.violations == []
    assert simulation.payments


def test_the_seeds_of_the_full_tier_cover_every_action():
    assert {step.action for seed in FULL_SEEDS for step in choose_steps(seed)} == set(WEIGHTS)


@pytest.mark.full
def test_a_seed_repeats_its_operations_exactly():
    assert simulate(14).trace.lines == simulate(14).trace.lines


@pytest.mark.full
def test_the_simulation_finds_a_laptop_that_takes_orders_unnoticed(monkeypatch):
    async def read_no_relays(*_):
        return []

    monkeypatch.setattr("reliamq.deployment.relays.admission.read_relays", read_no_relays)

    assert is_found("false pass", "stray shop")


@pytest.mark.full
def test_the_simulation_finds_a_renamed_group_that_resumes_after_a_rollback(monkeypatch):
    for module in ("group_catalog.suspensions", "deployment.state.admission"):
        monkeypatch.setattr(f"reliamq.{module}.find_suspension", lambda *_: None)

    assert is_found("repeat", "rename billing, roll_back billing, resume billing")


@pytest.mark.full
def test_the_simulation_finds_an_old_worker_that_skips_a_new_type(monkeypatch):
    monkeypatch.setattr("reliamq.deployment.declarations.handled_types.RegisteredPeers.handle", Peers.handle)

    assert is_found("loss", "deploy billing")
