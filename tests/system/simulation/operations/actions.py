"""What the operator does. Each action follows the manual, whatever state the earlier ones have left."""

from __future__ import annotations

import itertools
import random
from dataclasses import replace

import anyio

from tests.system.simulation.operations import recovery
from tests.system.simulation.operations.applications import AUDIT, PUBLISHED_TOPIC, Refund, Release
from tests.system.simulation.operations.services import Service
from tests.system.simulation.operations.system import System, broker_url
from tests.system.simulation.operations.traffic import Traffic
from tests.system.simulation.operations.troubleshooting import follow

MIGRATION_CHECKS = 8
MIGRATION_CHECK_SECONDS = 24


class Actions:
    """Each public method is an action, and returns whether it has succeeded. reliamq may refuse any of them."""

    def __init__(self, system: System, traffic: Traffic, seed: int) -> None:
        self._system = system
        self._traffic = traffic
        self._run = system.terminal.run
        self._random = random.Random(f"actions {seed}")
        self._numbers = itertools.count(2)
        self._restored: list[Service] = []

    async def deploy(self, service: Service) -> bool:
        """Deploy the release that was rolled back, or else a new one, in which billing also handles refunds."""
        release = service.reverted or replace(service.release, handles_refunds=service is self._system.billing)
        return await self._deploy(service, release, self._random.uniform(0, 5))

    async def canary(self, service: Service) -> bool:
        """Add one process that also handles refunds, send some, and stop it again."""
        canary = await service.add_replica(replace(service.release, handles_refunds=True))
        for _ in range(3):
            self._traffic.send(2, Refund)
            await anyio.sleep(self._random.uniform(0, 3))

        is_ready = not canary.problems()
        await service.remove_replica(canary)
        return is_ready

    async def roll_back(self, service: Service) -> bool:
        """Deploy an earlier release with its settings, and do nothing else."""
        if len(service.releases) == 1:
            return False

        if len(service.releases) > 2 and service.releases[-2].previous_broker and self._random.random() < 0.7:
            del service.releases[-2]  # to before the migration
        self._announce(service, service.releases[-2])
        return await service.roll_back(self._random.uniform(0, 3))

    async def rename(self, service: Service) -> bool:
        """Rename the group, unless the recovery from a restore of its database is unfinished."""
        if service in self._restored and not await recovery.verify(self._system, service.peer):
            return False

        old = service.release.group
        new = f"{old.partition('-')[0]}-{next(self._numbers)}"
        line = f"groups rename {old} {new}"
        prepared = await self._run(service, line)
        if not prepared.succeeded and "the rename is unfinished" not in prepared.output:
            return False

        await service.stop()
        for _ in range(3):
            if prepared.succeeded or (await self._run(service, line)).succeeded:
                break
            await anyio.sleep(10)
        else:
            await self._run(service, f"groups remove {new}")  # cancels the rename
            await service.roll_out()
            return False

        await self._deploy(service, replace(service.release, group=new))
        await self._update_listed_groups(service.peer)
        service.database.back_up()
        return True

    async def remove(self, service: Service) -> bool:
        await self._deploy(service, replace(service.release, has_audit=False))
        await self._update_listed_groups(service.peer)
        return (await self._run(service, f"groups remove {AUDIT}")).succeeded

    async def pause(self, service: Service) -> bool:
        self._system.paused.append(service)
        return (await self._run(service, f"pause {service.release.group}")).succeeded

    async def resume(self, service: Service) -> bool:
        """Resume the groups, even if a command has paused them, and follow the advice of a refusal."""
        results = [await self._run(service, f"resume {group}") for group in service.release.groups]
        refusals = [result.output for result in results if not result.succeeded]
        await follow(self._system, service, "\n".join(refusals))
        return not refusals

    async def repartition(self, service: Service) -> bool:
        await self._deploy(service, replace(service.release, partitions=service.release.partitions * 2))
        return (await self._run(service, f"repartition {PUBLISHED_TOPIC[service.name]}")).succeeded

    async def migrate(self, service: Service) -> bool:
        """Start a migration, or continue or reverse an unfinished one. The next action may come before it ends."""
        system = self._system
        broker, previous = system.urls
        if all((each.release.broker, each.release.previous_broker) == (broker, None) for each in system.services):
            system.urls = (broker_url(next(self._numbers)), broker)
        elif self._random.random() < 0.5:
            system.urls = (previous, broker)

        broker, previous = system.urls
        for each in (service, service.peer):
            await self._deploy(each, replace(each.release, broker=broker, previous_broker=previous))

        if self._random.random() < 0.4:
            await anyio.sleep(self._random.uniform(0, 30))
            return not system.problems()
        return await self._finish_migration(service) and await self._finish_migration(service.peer)

    async def restore(self, service: Service) -> bool:
        """Restore the latest backup of the database, by the runbook."""
        await service.stop()
        await service.stop_laptops()
        self._system.checker.check_repeats()

        with self._system.checker.restoring(service.name):
            service.database.restore()
        service.database.advance_sequences()
        service.groups.note_restore()
        self._restored.append(service)

        await service.roll_out()
        return await self.repair(service.peer)

    async def repair(self, service: Service) -> bool:
        """Repair each publisher whose check fails. That fails if reliamq offers nothing to do."""
        results = [
            await recovery.verify(self._system, publisher) or await recovery.repair(self._system, publisher)
            for publisher in (service, service.peer)
        ]
        return all(results)

    async def stray(self, service: Service) -> bool:
        """Run the service on a laptop, with production's database and a local broker. It may be left running."""
        service.start_laptop(self._random.choice(["default", "default", "production"]))
        for _ in range(3):
            await anyio.sleep(self._random.uniform(0.5, 2))
            self._traffic.send(2)

        if self._random.random() < 0.6:
            await service.stop_laptops()
        return True

    async def _deploy(self, service: Service, release: Release, overlap: float = 0) -> bool:
        self._announce(service, release)
        return await service.deploy(release, overlap)

    def _announce(self, service: Service, release: Release) -> None:
        """Tell the checker which handlers billing is about to have."""
        if service is self._system.billing:
            if not release.handles_refunds:
                self._system.checker.refunds.clear()
            self._system.checker.has_audit = release.has_audit

    async def _update_listed_groups(self, publisher: Service) -> None:
        if publisher.release.listed_groups:
            await self._deploy(publisher, replace(publisher.release, listed_groups=publisher.peer.release.groups))

    async def _finish_migration(self, service: Service) -> bool:
        for _ in range(MIGRATION_CHECKS):
            if "previous_broker can be removed" in (await self._run(service, "status")).output:
                return await self._deploy(service, replace(service.release, previous_broker=None))
            await anyio.sleep(MIGRATION_CHECK_SECONDS)
        return False
