"""One run: start the services, act under traffic, follow reliamq's advice, and check the business tables."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import Sequence
from contextlib import closing
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import anyio
import pytest

from tests.system.simulation.operations import causes, recovery
from tests.system.simulation.operations.actions import Actions
from tests.system.simulation.operations.applications import CHARGE
from tests.system.simulation.operations.inline_sqlite import run_sqlite_inline
from tests.system.simulation.operations.isolation import isolate_processes, make_repeatable
from tests.system.simulation.operations.plan import Step, choose_steps
from tests.system.simulation.operations.services import wait_for
from tests.system.simulation.operations.system import System
from tests.system.simulation.operations.trace import Trace
from tests.system.simulation.operations.traffic import Traffic
from tests.system.simulation.operations.troubleshooting import follow_advice
from tests.system.simulation.processes import run_repeatably
from tests.system.simulation.stopwatch import Stopwatch

MEMORY_FOLDER = Path("/dev/shm")  # noqa: S108  # only the parent of a private folder
ROUND_SECONDS = (3, 5, 10, 20, 40, 70)
"""How long the operator waits after each round of following advice."""
TIMEOUT_SECONDS = 1800
CHECKPOINT_SECONDS = 4
"""As on slow servers. A checkpoint every second would take an eighth of the run time."""


class OperatorSimulation:
    """One run, which its seed determines.

    Args:
        seed: The seed.
        steps: Replaces the actions that the seed would choose.

    Attributes:
        violations: Those of the checker, `progress` for a wait without a cause, and `stall` if a process is not
            ready in the end.
        succeeded: How often each action has succeeded.
        payments: The number of orders and refunds that billing has handled.
        is_verified: Whether `reconcile --strict` has passed in both services in the end.
    """

    def __init__(self, seed: int, steps: Sequence[Step] | None = None) -> None:
        self.steps = choose_steps(seed) if steps is None else steps
        self.trace = Trace()
        self.violations: list[str] = []
        self.succeeded = Counter[str]()
        self.payments = 0
        self.is_verified = False
        self._seed = seed
        self._random = random.Random(seed)

    def run(self) -> None:
        has_audit = any(step.action == "remove" for step in self.steps)
        with (
            TemporaryDirectory(dir=MEMORY_FOLDER if MEMORY_FOLDER.is_dir() else None) as folder,
            closing(System(self._seed, Path(folder), self.trace, has_audit=has_audit)) as system,
            self.trace.capturing_logs(),
        ):
            self.violations = system.checker.violations
            run_repeatably(lambda: self._main(system), self._seed, can_freeze=False)

    async def _main(self, system: System) -> None:
        with pytest.MonkeyPatch.context() as patch:
            run_sqlite_inline(patch)
            isolate_processes(patch)
            make_repeatable(patch, self._seed)
            patch.setattr("reliamq.durability.checkpoints.monitor.BUSY_INTERVAL_SECONDS", CHECKPOINT_SECONDS)
            patch.setattr("reliamq.brokers.factory.open_backend", system.brokers.open_backend)

            stopwatch = Stopwatch(partial(causes.find_waiting, system), causes.LIMIT_SECONDS, self._report)
            try:
                async with asyncio.timeout(TIMEOUT_SECONDS), stopwatch.running():
                    await self._operate(system)
                    await self._resolve(system)
            finally:
                for service in system.services:
                    await service.stop_laptops()
                await asyncio.gather(*(service.stop() for service in system.services))

            system.checker.check_losses()
            system.checker.check_repeats()
            self.payments = len(system.checker.effects(CHARGE))

    def _report(self, violation: str) -> None:
        self.trace.add(f"VIOLATION of {violation}")
        self.violations.append(violation)

    async def _operate(self, system: System) -> None:
        traffic = Traffic(system, self._seed)
        actions = Actions(system, traffic, self._seed)
        await asyncio.gather(*(service.roll_out() for service in system.services))

        async with anyio.create_task_group() as tasks:
            tasks.start_soon(traffic.run)
            for index, (action, service) in enumerate(self.steps):
                if index == 0 or self._random.random() < 0.2:
                    await anyio.sleep(self._random.uniform(0, 1))
                    system.back_up()

                traffic.begin_action()
                await anyio.sleep(self._random.uniform(0, 2))

                self.trace.add(f"{action} {service}")
                self.succeeded[action] += await getattr(actions, action)(getattr(system, service))
            tasks.cancel_scope.cancel()

        traffic.send(2)
        await anyio.sleep(1)

    async def _resolve(self, system: System) -> None:
        for service in system.services:
            await service.stop_laptops()

        for seconds in ROUND_SECONDS:
            self.trace.add("follow the advice")
            for service in sorted(system.services, key=lambda each: not (each.problems() or each in system.paused)):
                if service in system.paused:
                    await system.terminal.run(service, f"resume {service.release.group}")
                await follow_advice(system, service)

            is_settled = await wait_for(lambda: _is_settled(system), seconds)
            unverified = [each for each in system.services if not await recovery.verify(system, each)]
            self.is_verified = not unverified

            has_acted = [await recovery.repair(system, service) for service in unverified]
            if is_settled and not any(has_acted) and _is_settled(system):
                break

        self.violations += [f"stall: {problem}" for problem in system.problems()]


def _is_settled(system: System) -> bool:
    unsent = [system.checker.unsent(service.name) for service in system.services]
    return not (any(unsent) or any(system.checker.missing().values()) or system.problems())
