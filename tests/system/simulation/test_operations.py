"""A simulated operator changes two running services. `SIMULATION_SEED=n` replays one run."""

import os

import pytest

from reliamq.consuming.peers import Peers
from tests.support.tiers import full
from tests.system.simulation.operations.plan import WEIGHTS, Step, choose_steps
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


def simulate(seed, steps=None):
    simulation = OperatorSimulation(seed, steps)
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
def test_random_operations_neither_lose_nor_repeat_nor_stall_an_effect(seed):
    """C17"""
    simulation = simulate(seed)

    assert simulation.violations == []
    assert simulation.payments


@pytest.mark.parametrize("seed", [1, *full(*range(2, 6))])
def test_rolling_deploys_and_a_canary_log_no_warning(seed):
    actions = ["deploy shop", "canary billing", "deploy billing", "deploy billing", "roll_back billing"]
    simulation = simulate(seed, [Step(*action.split()) for action in actions])

    # The handlers fail on purpose, and the shop keeps publishing refunds after their handler is gone
    expected = ("a transient error", "the last worker that handled Refund has stopped")
    warnings = [line for lines in simulation.trace.unread.values() for line in lines]
    assert [line for line in warnings if not any(text in line for text in expected)] == []
    assert simulation.violations == []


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


@pytest.mark.full
def test_the_simulation_finds_a_group_that_waits_for_a_stopped_canary(monkeypatch):
    async def stay_registered(heartbeat, key):
        heartbeat._worker_keys.discard(key)

    def has_wider_peer(group, types, watchers):
        return all(any(types < peer.types_of(group) for peer in watcher.possibly_live()) for watcher in watchers)

    monkeypatch.setattr("reliamq.deployment.registry.heartbeat.Heartbeat._leave", stay_registered)
    monkeypatch.setattr("reliamq.deployment.declarations.handled_types.is_taken_over", has_wider_peer)

    assert is_found("progress", "canary billing")
