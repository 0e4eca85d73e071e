"""Several workers under seeded random faults. `SIMULATION_SEED=n` replays one run."""

import asyncio
import os
import secrets
import subprocess
import sys
from dataclasses import replace

import pytest

from tests import ROOT
from tests.support.memory_log import MemoryBroker
from tests.support.tiers import full
from tests.support.timeouts import PROGRAM_TIMEOUT_SECONDS
from tests.system.simulation.causes import LIMIT_SECONDS
from tests.system.simulation.processes import Process, run_repeatably
from tests.system.simulation.simulation import FAULTS, KEYS, MESSAGES, SEED_VARIABLE, Job, Simulation, SimulationFailure

SEEDS = [int(os.environ[SEED_VARIABLE])] if os.environ.get(SEED_VARIABLE) else [1, *full(*range(2, 15))]


def simulate(seed: int) -> list[str]:
    """Run a simulation, and return its trace. If it fails or times out, pytest shows the seed and the trace."""
    simulation = Simulation(seed)
    try:
        simulation.run()
    finally:
        print(*simulation.trace, f"{SEED_VARIABLE}={seed}", sep="\n")  # noqa: T201
    return simulation.trace


@pytest.fixture(scope="module")
def trace() -> list[str]:
    return simulate(0)


@pytest.mark.parametrize("seed", SEEDS)
def test_random_faults_cause_no_loss_reordering_or_stall(seed: int) -> None:
    """C1 C2 C3 C17"""
    simulate(seed)


@pytest.mark.soak
@pytest.mark.parametrize("repetition", range(200))
def test_new_seeds_find_no_loss_reordering_or_stall(repetition: int) -> None:
    simulate(secrets.randbits(32))


def test_a_run_includes_every_kind_of_fault(trace: list[str]) -> None:
    for fault in (*FAULTS, "handler error", "lost request", "lost reply"):
        assert any(f" {fault}: " in line for line in trace), fault


@pytest.mark.full
def test_a_seed_repeats_its_trace_exactly(trace: list[str]) -> None:
    assert simulate(0) == trace


@pytest.mark.full
@pytest.mark.parametrize("hash_seed", ["1", "2"])
def test_a_seed_repeats_its_trace_in_another_process(trace: list[str], hash_seed: str) -> None:
    result = subprocess.run(
        [sys.executable, "-m", Simulation.__module__, "0"],
        cwd=ROOT,
        env={**os.environ, "PYTHONHASHSEED": hash_seed},
        capture_output=True,
        text=True,
        timeout=PROGRAM_TIMEOUT_SECONDS,
    )

    assert result.returncode == 0, result.stderr
    assert result.stdout.splitlines() == trace


def body_of(number: int) -> bytes:
    return Job(number=number).model_dump_json().encode()


class LosingBroker(MemoryBroker):
    """Confirms the last job without storing it."""

    async def append(self, topic, records):
        return await super().append("lost" if records[0].body == body_of(MESSAGES - 1) else topic, records)


class ReorderingBroker(MemoryBroker):
    """Swaps the first two jobs of one key."""

    async def append(self, topic, records):
        swapped = {body_of(0): body_of(KEYS), body_of(KEYS): body_of(0)}
        records = [replace(record, body=swapped.get(record.body, record.body)) for record in records]
        return await super().append(topic, records)


class StallingBroker(MemoryBroker):
    """Stores every job, but delivers none."""

    async def read(self, topic, partition, after):
        return await super().read("empty", partition, after)


class HesitatingBroker(MemoryBroker):
    """Delivers every job, but those of one partition late."""

    async def read(self, topic, partition, after):
        await asyncio.sleep(2 * LIMIT_SECONDS if (partition, after) == (0, 0) else 0)
        return await super().read(topic, partition, after)


@pytest.mark.parametrize(
    ("broker", "check"),
    [(LosingBroker, "loss"), (ReorderingBroker, "order"), (StallingBroker, "progress"), (HesitatingBroker, "progress")],
)
def test_each_check_detects_a_broken_broker_and_prints_the_replay_command(broker, check: str) -> None:
    with pytest.raises(SimulationFailure, match=rf"^{check}: .*\nSeed: 7\n.* SIMULATION_SEED=7 \S*pytest "):
        Simulation(7, broker(), fault_seconds=0).run()


def test_a_frozen_process_runs_none_of_its_tasks_until_it_resumes() -> None:
    events = []

    async def child() -> None:
        await asyncio.sleep(2)
        events.append("child wakes")

    async def parent(_: Process) -> None:
        await asyncio.create_task(child())

    async def main() -> None:
        process = Process("parent", parent)
        await asyncio.sleep(1)
        process.freeze()
        await asyncio.sleep(60)
        events.append("resumed")
        process.resume()
        await process.task

    run_repeatably(main, seed=0)

    assert events == ["resumed", "child wakes"]
