"""The runbook's steps after a loss: check, repair and replay."""

from __future__ import annotations

import re
from collections import Counter

from tests.system.simulation.operations.advice import commands_in
from tests.system.simulation.operations.services import Service
from tests.system.simulation.operations.system import System

REPUBLISHED = re.compile(r"^[1-9]\d* republished", re.MULTILINE)
PENDING = re.compile(r"^topic '\w+', group '([a-z]+).* sent = .*?(\d+) pending", re.MULTILINE)


async def verify(system: System, publisher: Service) -> bool:
    """Return whether `reconcile --strict` passes, and check a pass."""
    before = system.checker.sent_without_effect(publisher.name)
    result = await system.terminal.run(publisher, "reconcile --strict --since all")

    if result.succeeded:
        pending = Counter[str]()
        for handler, count in PENDING.findall(result.output):
            pending[handler] += int(count)
        system.checker.check_pass(before, pending)
    return result.succeeded


async def repair(system: System, publisher: Service) -> bool:
    """Run `reconcile --repair` and the commands that it prints. Return whether there was anything to do."""
    result = await system.terminal.run(publisher, "reconcile --repair --since all")
    lines = [line for line in commands_in(result.output) if line.startswith(("outbox replay", "reconcile"))]
    for line in lines:
        await system.terminal.run(publisher, line)
    return bool(lines or REPUBLISHED.search(result.output))
