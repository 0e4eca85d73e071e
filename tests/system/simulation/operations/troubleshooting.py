"""Reads what reliamq says about a service, and does it."""

from __future__ import annotations

from dataclasses import replace

from tests.system.simulation.operations.advice import changes_in, commands_in
from tests.system.simulation.operations.services import Service
from tests.system.simulation.operations.system import System

AS_IN_OTHER_SERVICES = "broker and previous_broker as in the other services"
MINIMUM_WORDS = {
    "groups rename": 5,
    "groups remove": 4,
    "groups restore": 4,
    "groups backfill": 5,
    "resume": 3,
    "repartition": 3,
    "declare": 1,
}
"""The commands to follow. With fewer words, a text only mentions the command. `recovery.py` follows the repairs."""


async def follow_advice(system: System, service: Service) -> bool:
    """Follow the health reports, or else the status and the logs. Return whether they had any advice."""
    for problem in dict.fromkeys(service.problems()):
        system.trace.add(f"  {service.name} is not ready: {problem}")
    logs = [line for replica in service.replicas for line in system.trace.unread.pop(replica.process, ())]
    if await follow(system, service, "\n".join(service.problems())):
        return True

    status = await system.terminal.run(service, "status")
    return await follow(system, service, "\n".join([status.output, *logs]))


async def follow(system: System, service: Service, text: str, tried: frozenset[str] = frozenset()) -> bool:
    """Follow the advice in a text, and that of each command that fails. Return whether there was any."""
    changes = changes_in(text)
    if not changes and AS_IN_OTHER_SERVICES in text:
        changes = dict(zip(("broker", "previous_broker"), system.urls, strict=True))

    if (release := replace(service.release, **changes)) != service.release:
        await service.deploy(release)
        return True

    lines = [line for line in commands_in(text) if _is_complete(line) and line not in tried]
    if system.problems():  # these would wait for minutes, and then fail
        lines = [line for line in lines if not line.startswith("repartition")]

    for line in lines:
        result = await system.terminal.run(service.peer if "--from-outbox" in line else service, line)
        if not result.succeeded:
            await follow(system, service, result.output, tried.union(lines))
        elif line.startswith("groups rename"):
            service.database.back_up()  # the last step of every rename
    return bool(lines)


def _is_complete(line: str) -> bool:
    words = line.split()
    return "NEW" not in words and any(
        line.startswith(command) and len(words) >= count for command, count in MINIMUM_WORDS.items()
    )
