"""What an idle minute and an order at light load may cost in requests, counted on the wire.

The service is that of the ordinary day, with 30 topics and two workers. A request is one write of a client, so that
pipelined commands count once. Each budget is less than one request per order above what is needed today, which
`pytest -rP` shows.
"""

import time
from copy import copy
from typing import NamedTuple

import pytest
from benchmarks.deploy.service import CLUSTERS, proxied
from benchmarks.ordinary.measurements import REAL
from benchmarks.ordinary.service import Service

from tests.system.scale.database import database_server

pytestmark = [pytest.mark.full("scale"), pytest.mark.xdist_group("scale"), pytest.mark.timeout(900)]

MINUTE = 60


class Requests(NamedTuple):
    database: float
    broker: float


IDLE_MINUTE = {"redis": Requests(1200, 620), "rabbitmq": Requests(1200, 2200), "kafka": Requests(1200, 4500)}
ORDER = {"redis": Requests(12.8, 6.7), "rabbitmq": Requests(12.8, 5.3), "kafka": Requests(12.8, 7.7)}
"""This includes the background work of the same time, and the producer."""


def count_for_a_minute(service: Service, proxies) -> Requests:
    service.deployment.run_for(REAL.settling_seconds)
    clocks = (proxies.database, proxies.broker)
    before = [copy(clock) for clock in clocks]
    started = time.monotonic()

    time.sleep(MINUTE)
    minutes = (time.monotonic() - started) / MINUTE
    return Requests(*((clock - earlier).requests / minutes for clock, earlier in zip(clocks, before, strict=True)))


@pytest.mark.parametrize("broker", CLUSTERS)
def test_an_idle_minute_and_an_order_stay_within_their_budgets(broker: str, request: pytest.FixtureRequest) -> None:
    request.addfinalizer(CLUSTERS[broker].stop_shared)
    cluster = CLUSTERS[broker].shared()
    cluster.wait_until_healthy()

    with database_server() as server, proxied(cluster, server, REAL.topics, "today") as (deployment, proxies):
        service = Service(deployment, "reliamq")
        idle = count_for_a_minute(service, proxies)

        service.start_producer(REAL.rate)
        order = Requests(*(count / (MINUTE * REAL.rate) for count in count_for_a_minute(service, proxies)))
        deployment.stop(service.producer)
        numbers = service.order_numbers()
        deployment.wait_for_effects(numbers)

    request.node.add_report_section("call", "requests", f"idle minute: {idle}\norder: {order}")
    assert len(numbers) > MINUTE * REAL.rate
    for measured, budget in ((idle, IDLE_MINUTE[broker]), (order, ORDER[broker])):
        assert measured.database <= budget.database, (idle, order)
        assert measured.broker <= budget.broker, (idle, order)
