"""The ways in which a server is slow."""

import time
from collections.abc import Callable
from contextlib import contextmanager
from typing import NamedTuple

from tests.system.chaos.faults.definition import BROKER, DATABASE
from tests.system.chaos.slowness.latency import client_ports

SLOW_SECONDS = 90
FREEZE_SECONDS = 20
MEASURING_SECONDS = 15
ADDED_SECONDS = {BROKER: 2.0, DATABASE: 0.5}


@contextmanager
def long_round_trips(system, target, period):
    lasting = client_ports()
    system.deployment.run_for(MEASURING_SECONDS)
    with system.link.delaying(system.ports[target], ADDED_SECONDS[target], lasting), period():
        system.deployment.run_for(SLOW_SECONDS)
    yield


@contextmanager
def overloaded(system, target, period):
    with system.servers[target].throttled(_usual_cores(system, target) / 4), period():
        system.deployment.run_for(SLOW_SECONDS)
    yield


@contextmanager
def frozen_when_half_busy(system, target, period):
    """The server is still throttled during the recovery."""
    server = system.servers[target]
    with server.throttled(2 * _usual_cores(system, target)):
        system.deployment.run_for(MEASURING_SECONDS)
        with server.frozen(), period():
            system.deployment.run_for(FREEZE_SECONDS)
        yield


def _usual_cores(system, target):
    before = system.servers[target].cpu_seconds()
    started_at = time.monotonic()
    system.deployment.run_for(MEASURING_SECONDS)
    cores = (system.servers[target].cpu_seconds() - before) / (time.monotonic() - started_at)
    system.note(f"the {target} uses {cores:.3f} cores")
    return cores


class Fault(NamedTuple):
    """A row of the table.

    Attributes:
        inject: A context manager that runs the fault inside `period()`, and yields for the recovery.
        keeps_working: Whether effects must keep arriving during the fault.
    """

    title: str
    target: str
    inject: Callable
    keeps_working: bool = True


SLOW_BROKERS = {"kafka": "Kafka", "rabbitmq": "RabbitMQ", "redis": "Redis"}
SLOW_FAULTS = {
    "slow-broker-latency": Fault("Broker: 2 s more for each round trip", BROKER, long_round_trips),
    "slow-broker-overload": Fault("Broker: a quarter of its usual CPU time", BROKER, overloaded),
    "slow-broker-freeze": Fault("Broker: half busy, frozen for 20 s", BROKER, frozen_when_half_busy, False),
    "slow-database-latency": Fault("Database: 0.5 s more for each round trip", DATABASE, long_round_trips),
    "slow-database-overload": Fault("Database: a quarter of its usual CPU time", DATABASE, overloaded),
    "slow-database-freeze": Fault("Database: half busy, frozen for 20 s", DATABASE, frozen_when_half_busy, False),
}
