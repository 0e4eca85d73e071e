"""An unchanged application declares nothing again, and its start still restores whatever is missing (S1)."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Any
from urllib.parse import quote

import pytest

from reliamq.spi import Durability, GroupSpec, TopicSpec
from reliamq_rabbitmq.settings import RabbitmqSettings
from reliamq_rabbitmq.storage import open_storage
from reliamq_rabbitmq.wire.channel import Channel
from tests.backends.rabbitmq.conftest import settings_for
from tests.backends.rabbitmq.management_proxy import management
from tests.support.servers.closed_port import CLOSED_ADDRESS
from tests.support.servers.rabbitmq import RabbitmqCluster

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("rabbitmq")]

SPECS = [
    TopicSpec(name, (GroupSpec("g"),), durability=Durability.FSYNCED, partitions=1)
    for name in ("orders", "refunds", "invoices")
]
ORDERS = SPECS[:1]


async def start(settings: RabbitmqSettings, specs: Sequence[TopicSpec]) -> None:
    async with open_storage(settings) as storage:
        assert not await storage.declare(specs)


def topology_of(rabbitmq: RabbitmqCluster) -> set[str]:
    """Return the management API's path of each exchange, queue and binding that reliamq has declared."""
    rabbitmq.synchronize()
    host = rabbitmq.virtual_host
    paths = {
        f"{kind}/{host}/{quote(resource['name'], safe='')}"
        for kind in ("exchanges", "queues")
        for resource in rabbitmq.call(f"{kind}/{host}?disable_stats=true")
        if resource["name"] and not resource["name"].startswith("amq.")
    }
    for binding in rabbitmq.call(f"bindings/{host}"):
        source, destination, key = (
            quote(binding[name], safe="") for name in ("source", "destination", "properties_key")
        )
        if source:
            paths.add(f"bindings/{host}/e/{source}/{binding['destination_type'][0]}/{destination}/{key}")
    return paths


def delete(rabbitmq: RabbitmqCluster, path: str) -> None:
    rabbitmq.call(path, "DELETE")
    assert path not in topology_of(rabbitmq)


async def test_a_restart_declares_nothing_and_reads_the_topology_of_all_topics_together(
    rabbitmq: RabbitmqCluster, settings: RabbitmqSettings, monkeypatch: pytest.MonkeyPatch
) -> None:
    await start(settings, SPECS)
    requests = Counter[str]()
    pipeline = Channel.pipeline

    def count_requests(channel: Channel, frames: Sequence[Any], seconds: float | None) -> Any:
        requests.update(frame.name for frame in frames if not getattr(frame, "passive", False))
        return pipeline(channel, frames, seconds)

    def count_read(path: str, reply: Any) -> Any:
        requests[path.partition("/")[0]] += 1
        return reply

    monkeypatch.setattr(Channel, "pipeline", count_requests)
    with management(rabbitmq, count_read) as address:
        async with open_storage(settings_for(rabbitmq, management_url=address)) as storage:
            assert not await storage.declare(SPECS)
            await storage.audit(SPECS)

    assert not requests.keys() & {"Exchange.Declare", "Exchange.Bind", "Queue.Bind"}
    assert requests["Queue.Declare"] == 1  # the temporary marker
    assert requests["Channel.Open"] <= len(SPECS) + 3
    assert (requests["exchanges"], requests["bindings"]) == (2, 2)  # for the declaration, and for the audit


@pytest.mark.full
@pytest.mark.parametrize("has_api", [True, False])
async def test_a_restart_restores_any_deleted_exchange_queue_or_binding(
    rabbitmq: RabbitmqCluster, settings: RabbitmqSettings, has_api: bool
) -> None:
    if not has_api:
        settings = settings_for(rabbitmq, management_url=f"http://{CLOSED_ADDRESS}")
    await start(settings, ORDERS)
    complete = topology_of(rabbitmq)

    for path in sorted(complete):
        delete(rabbitmq, path)
        await start(settings, ORDERS)

        assert topology_of(rabbitmq) == complete, path


async def test_a_binding_is_restored_although_an_outdated_management_api_lists_it(rabbitmq: RabbitmqCluster) -> None:
    """Its node may be cut off, or belong to another cluster with the same definitions."""
    first_replies: dict[str, Any] = {}

    def repeat_first_reply(path: str, reply: Any) -> Any:
        if is_outdated and "marker" in path:
            return {"items": [], "page_count": 0}
        return first_replies.setdefault(path, reply)

    await start(settings_for(rabbitmq), ORDERS)
    complete = topology_of(rabbitmq)
    with management(rabbitmq, repeat_first_reply) as address:
        settings = settings_for(rabbitmq, management_url=address)
        is_outdated = False
        await start(settings, ORDERS)

        is_outdated = True
        delete(rabbitmq, next(path for path in complete if "/e/orders/e/g%40orders/" in path))
        await start(settings, ORDERS)

    assert topology_of(rabbitmq) == complete
