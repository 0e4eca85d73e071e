"""An unchanged application declares nothing again, and its start still restores whatever is missing (S1)."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Any
from urllib.parse import quote

import pytest

from reliamq.spi import Durability, GroupSpec, Severity, TopicSpec
from reliamq_rabbitmq.catalog import facts
from reliamq_rabbitmq.catalog.names import facts_queue
from reliamq_rabbitmq.settings import RabbitmqSettings
from reliamq_rabbitmq.storage import PERMISSION_CHANNELS, open_storage
from reliamq_rabbitmq.wire.channel import Channel
from reliamq_rabbitmq.wire.connection import open_connection
from reliamq_rabbitmq.wire.journal import Journal
from tests.backends.rabbitmq.conftest import settings_for
from tests.backends.rabbitmq.management_proxy import management
from tests.support.servers.closed_port import CLOSED_ADDRESS
from tests.support.servers.rabbitmq import RabbitmqCluster
from tests.support.timeouts import TIMEOUT_SECONDS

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
    assert requests["Channel.Open"] <= len(SPECS) + PERMISSION_CHANNELS + 2
    assert (requests["exchanges"], requests["bindings"]) == (1, 1)  # the audit uses the declaration's listing


async def test_a_second_audit_lists_the_topology_again(rabbitmq: RabbitmqCluster, settings: RabbitmqSettings) -> None:
    await start(settings, ORDERS)
    async with open_storage(settings) as storage:
        await storage.declare(ORDERS)
        before = await storage.audit(ORDERS)
        delete(rabbitmq, next(path for path in topology_of(rabbitmq) if "/e/orders/e/g%40orders/" in path))
        after = await storage.audit(ORDERS)

    assert Severity.LOSES in {finding.severity for finding in set(after) - set(before)}


async def test_restarts_rewrite_a_topics_record_only_now_and_then(
    settings: RabbitmqSettings, monkeypatch: pytest.MonkeyPatch
) -> None:
    await start(settings, ORDERS)
    writes = []
    append = Journal.append

    async def count_write(journal: Journal, body: bytes, seconds: float) -> None:
        writes.append(body)
        await append(journal, body, seconds)

    monkeypatch.setattr(Journal, "append", count_write)
    monkeypatch.setattr(facts, "MAX_DELIVERIES", 3)
    monkeypatch.setattr(facts, "PEEK_SECONDS", TIMEOUT_SECONDS)
    for _ in range(4):
        await start(settings, ORDERS)

    assert len(writes) == 1


async def test_a_restart_restores_a_purged_record(rabbitmq: RabbitmqCluster, settings: RabbitmqSettings) -> None:
    """Importing the definitions into a new cluster also leaves the queue empty."""
    await start(settings, ORDERS)
    path = f"queues/{rabbitmq.virtual_host}/{quote(facts_queue('orders'), safe='')}/contents"

    async with open_connection(settings, "test") as connection:
        record = await facts.read_facts(connection, settings, "orders")
        while await facts.read_facts(connection, settings, "orders"):  # a purge skips a record that is being read
            rabbitmq.call(path, "DELETE")

        await start(settings, ORDERS)

        assert await facts.read_facts(connection, settings, "orders") == record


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
        return first_replies.setdefault(path, reply)

    await start(settings_for(rabbitmq), ORDERS)
    complete = topology_of(rabbitmq)
    with management(rabbitmq, repeat_first_reply) as address:
        settings = settings_for(rabbitmq, management_url=address)
        await start(settings, ORDERS)

        delete(rabbitmq, next(path for path in complete if "/e/orders/e/g%40orders/" in path))
        await start(settings, ORDERS)

    assert topology_of(rabbitmq) == complete
