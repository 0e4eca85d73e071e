"""Two services change their broker under load, and every message has exactly its effects, in order."""

from __future__ import annotations

import random
import time

import pytest

from tests.system.migration.brokers import Broker
from tests.system.migration.deployment import SERVICES, Deployment
from tests.system.migration.routes import Routes, follow_routes

# One deployment keeps two cores busy, so all tests of this part run one after another
pytestmark = [pytest.mark.full("migration"), pytest.mark.timeout(3600), pytest.mark.xdist_group("migration")]

CHAIN = ("redis", "rabbitmq", "kafka", "postgresql", "nats")
KILL_EVERY_SECONDS = 25.0
BACKLOG_SECONDS = 25.0
"""A group stays paused for this long after the last deployment, which is until a cutover could begin."""
OUTAGE_SECONDS = 60.0


class Killer:
    """Kills a random worker or relay regularly, and all of one service when a topic first reaches each given phase."""

    def __init__(self, deployment: Deployment, routes: Routes, victims: dict[str, str]) -> None:
        self.victims = victims
        self._deployment = deployment
        self._routes = routes
        self._schedule()

    def __call__(self) -> None:
        for phase in [phase for phase in self.victims if self._routes.any_is(phase)]:
            self._deployment.kill([self.victims.pop(phase)])
            self._schedule()

        if time.monotonic() >= self._due:
            if self._deployment.is_ready():  # otherwise a slow machine would do nothing but start processes
                self._deployment.kill(count=1)
            self._schedule()

    def _schedule(self) -> None:
        self._due = time.monotonic() + KILL_EVERY_SECONDS * random.uniform(0.5, 1.5)


def order_for(step: int) -> tuple[str, ...]:
    """Alternate the service that is deployed first."""
    return SERVICES[::-1] if step % 2 else SERVICES


def note_delay(deployment: Deployment, routes: Routes, old: Broker, new: Broker) -> None:
    """Record how long the cutover of the topic `activity` has delayed a message."""
    closed_at = routes.times_of("activity", "closed")[-1]
    delay = deployment.books().longest_delay(closed_at - 15, closed_at + 10)
    deployment.note(f"the cutover from {old.name} to {new.name} delayed a message by {delay:.1f} s")


def test_a_move_through_all_brokers_with_backlogs_and_kills(deployment: Deployment, start_broker) -> None:
    old = start_broker(CHAIN[0])
    deployment.start(old)

    for step, name in enumerate(CHAIN[1:]):
        new = start_broker(name)
        services = order_for(step)

        with follow_routes(old, deployment.note) as routes:
            killer = Killer(deployment, routes, {"announced": services[0], "holding": services[1]})
            deployment.on_tick = killer
            deployment.command("billing", "pause", "invoices")
            for service in services:
                deployment.deploy(service, new, previous=old)

            deployment.run_for(BACKLOG_SECONDS)
            deployment.command("billing", "resume", "invoices")
            deployment.complete_migration(services, new, previous=old)

        assert killer.victims == {}, "the kills have missed a phase"
        old = new

    deployment.finish()


@pytest.mark.soak
def test_an_undisturbed_move_through_all_brokers_raises_no_false_alarm(deployment: Deployment, start_broker) -> None:
    old = start_broker(CHAIN[0])
    deployment.start(old)

    for step, name in enumerate(CHAIN[1:]):
        new = start_broker(name)
        with follow_routes(old, deployment.note) as routes:
            for service in order_for(step + 1):
                deployment.deploy(service, new, previous=old)
            deployment.complete_migration(SERVICES, new, previous=old)

        note_delay(deployment, routes, old, new)
        old = new

    deployment.finish()
    assert deployment.complaints() == []


def test_exchanging_the_urls_halfway_rolls_back(deployment: Deployment, start_broker) -> None:
    old = start_broker("postgresql")
    new = start_broker("redis")
    deployment.start(old)

    with follow_routes(old, deployment.note), follow_routes(new, deployment.note):
        deployment.command("billing", "pause", "invoices")  # keeps `orders` on the old broker
        for service in SERVICES:
            deployment.deploy(service, new, previous=old)

        halfway = deployment.wait_for_status(
            "shop", lambda migration: migration["topics"]["activity"]["state"] == "done"
        )
        assert halfway["topics"]["orders"]["state"] == "waiting"

        deployment.deploy("billing", old, previous=new)
        deployment.command("billing", "resume", "invoices")
        deployment.deploy("shop", old, previous=new)
        deployment.complete_migration(SERVICES, old, previous=new)

    deployment.finish()
    assert deployment.complaints() == []


@pytest.mark.parametrize(
    ("old_name", "new_name", "victim"),
    [("rabbitmq", "nats", "rabbitmq"), ("nats", "kafka", "kafka")],
    ids=["old", "new"],
)
def test_a_broker_is_down_for_a_minute_from_the_hold_on(
    deployment: Deployment, start_broker, old_name: str, new_name: str, victim: str
) -> None:
    old = start_broker(old_name)
    new = start_broker(new_name)
    broken = old if victim == old_name else new
    deployment.start(old)

    with follow_routes(old, deployment.note) as routes:
        for service in SERVICES:
            deployment.deploy(service, new, previous=old)

        deployment.wait(lambda: routes.any_is("holding"))
        broken.kill()
        deployment.note(f"killed {broken.name}")
        deployment.run_for(OUTAGE_SECONDS)
        assert "previous_broker is still needed" in deployment.command("shop", "status")

        broken.restart()
        deployment.note(f"restarted {broken.name}")
        deployment.complete_migration(SERVICES, new, previous=old)

    deployment.finish()


def test_a_service_that_is_never_redeployed_loses_nothing_and_is_named(deployment: Deployment, start_broker) -> None:
    old = start_broker("kafka")
    new = start_broker("redis")
    deployment.start(old)

    with follow_routes(old, deployment.note) as routes:
        deployment.deploy("shop", new, previous=old)
        deployment.wait(lambda: routes.phases.get("saga.checkout") == "closed")  # only the shop uses this topic
        status = deployment.command("shop", "status")
        deployment.finish()

    assert "service 'billing' ran with only the previous broker" in status
    assert "previous_broker is still needed" in status
    assert [topic for topic, phase in routes.phases.items() if phase != "open"] == ["saga.checkout"]
    assert deployment.complaints() == []
