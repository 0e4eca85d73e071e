"""The optional capabilities of the built-in backends. The conformance suite would only skip one that is lost."""

from __future__ import annotations

from reliamq import Reliamq, Settings
from reliamq.backends import open_backend
from reliamq.spi import (
    DeletesGroups,
    JoinsForeign,
    KeepsCheckpoints,
    KnowsIdentity,
    KnowsLimits,
    ListsGroups,
    ListsPending,
    TellsStatus,
)
from tests.support.broker_app import Order

COMMON = {TellsStatus, ListsPending, KeepsCheckpoints, KnowsIdentity, ListsGroups, DeletesGroups}
EXPECTED = {
    "memory://capabilities": COMMON,
    "postgresql://localhost/shop": COMMON,
    "kafka://localhost": COMMON | {JoinsForeign},
    "rabbitmq://localhost": COMMON | {JoinsForeign, KnowsLimits},
    "redis://localhost": COMMON | {JoinsForeign, KnowsLimits},
    "nats://localhost": COMMON | {JoinsForeign, KnowsLimits},
}


def protocols_of(backend: object) -> set[type]:
    return {protocol for protocol in (*COMMON, JoinsForeign, KnowsLimits) if isinstance(backend, protocol)}


def test_every_backend_has_its_capabilities_also_with_external_topics() -> None:
    for url, expected in EXPECTED.items():
        backend = open_backend(url)

        assert protocols_of(backend) == expected, url
        if JoinsForeign in expected:
            assert protocols_of(backend.with_foreign({})) == expected, url


def test_with_several_brokers_the_capabilities_are_those_of_each_topics_broker() -> None:
    app = Reliamq(Settings(broker="memory://capabilities", brokers={"events": "nats://localhost"}))
    app.topic("orders", Order)
    app.topic("events", Order, broker="events")

    assert protocols_of(app.backend) == {JoinsForeign}
    assert protocols_of(app.backend.backend_for("orders")) == EXPECTED["memory://capabilities"]
    assert protocols_of(app.backend.backend_for("events")) == EXPECTED["nats://localhost"]
