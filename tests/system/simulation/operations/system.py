"""The two services with their servers, and the tools with which the operator reaches them."""

from __future__ import annotations

import random
from dataclasses import replace
from pathlib import Path

from tests.system.simulation.operations.applications import BILLING, CHARGE, SHOP, TRACK, Release
from tests.system.simulation.operations.checker import Checker
from tests.system.simulation.operations.servers import Brokers, Database
from tests.system.simulation.operations.services import Service
from tests.system.simulation.operations.terminal import Terminal
from tests.system.simulation.operations.trace import Trace


def broker_url(number: int) -> str:
    return f"memory-log://broker-{number}"


class System:
    """A production system, whose shape the seed determines.

    Attributes:
        urls: The `broker` and the `previous_broker` of the latest migration.
        paused: The services in which the operator has paused a group at some time. A restore can undo a resume.
    """

    def __init__(self, seed: int, folder: Path, trace: Trace, *, has_audit: bool) -> None:
        generator = random.Random(f"system {seed}")
        shop = Release(TRACK, broker_url(1))
        billing = Release(CHARGE, broker_url(1), has_audit=has_audit, sends_payment_id=generator.random() < 0.5)
        if generator.random() < 0.3:
            shop = replace(shop, listed_groups=billing.groups)
            billing = replace(billing, listed_groups=shop.groups)

        databases = {name: Database(folder / f"{name}.db") for name in (SHOP, BILLING)}
        shop_size, billing_size = generator.choices([1, 2], [6, 1], k=2)
        self.shop = Service(SHOP, shop, shop_size, databases[SHOP], trace)
        self.billing = Service(BILLING, billing, billing_size, databases[BILLING], trace)
        self.shop.peer = self.billing
        self.billing.peer = self.shop
        self.services = (self.shop, self.billing)

        self.brokers = Brokers(seed)
        self.checker = Checker(databases, has_audit=has_audit)
        self.terminal = Terminal(trace)
        self.trace = trace
        self.urls: tuple[str, str | None] = (broker_url(1), None)
        self.paused: list[Service] = []

    def problems(self) -> list[str]:
        return self.shop.problems() + self.billing.problems()

    def back_up(self) -> None:
        self.trace.add("back up")
        for service in self.services:
            service.database.back_up()

    def close(self) -> None:
        for service in self.services:
            service.database.close()
