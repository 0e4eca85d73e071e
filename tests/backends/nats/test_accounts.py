"""NATS accounts and servers with limits, and JetStream domains behind a leaf node."""

from __future__ import annotations

from pathlib import Path

import anyio
import pytest

from reliamq.spi import ConfigurationError
from reliamq.testing.harness import bodies
from tests.backends.nats.test_nats import assert_round_trip, stage_on
from tests.support.servers.cluster import free_ports
from tests.support.servers.nats import PORTS, configure, process_in, read_endpoint, run_nats
from tests.support.servers.process import wait_for_servers
from tests.support.timeouts import TIMEOUT_SECONDS

pytestmark = [pytest.mark.anyio, pytest.mark.server]


def account(settings: str) -> str:
    return f"accounts {{ shop {{ {settings}, users: [{{ user: shop, password: p }}] }} }}\nno_auth_user: shop"


async def test_an_account_that_requires_max_bytes_works_with_that_setting(tmp_path: Path) -> None:
    with run_nats(tmp_path, account("jetstream { max_bytes_required: true }")) as server:
        with pytest.raises(ConfigurationError, match="set 'max_bytes'"):
            await stage_on(server.url).declare()

        await assert_round_trip(f"{server.url}&max_bytes=10000000")


async def test_a_server_that_limits_the_batch_size_delivers_everything_in_order(tmp_path: Path) -> None:
    with run_nats(tmp_path, jetstream="limits { max_request_batch: 10 }") as server:
        stage = stage_on(server.url)
        messages = stage.numbered(35, key=b"k")
        async with stage.member_for(*messages) as consumer:
            assert bodies(await consumer.handle(35)) == [message.body for message in messages]


async def test_every_partition_is_read_although_the_account_allows_too_few_consumers(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with run_nats(tmp_path, account("jetstream { max_consumers: 1 }")) as server:
        stage = stage_on(server.url)
        messages = [stage.message(b"" if n else b"\xff", key=b"%d" % (n % 8), headers={"a": "b c"}) for n in range(24)]
        async with stage.member_for(*messages) as consumer:
            received = [delivery.message for delivery in await consumer.handle(24)]
            await stage.publish(*(later := [stage.message(key=b"%d" % n) for n in range(8)]))
            received += [delivery.message for delivery in await consumer.handle(8)]

    assert sorted(received, key=lambda sent: sent.key) == sorted([*messages, *later], key=lambda sent: sent.key)
    assert caplog.text.count("max_consumers") == 1


@pytest.mark.full
async def test_a_jetstream_domain_is_reached_through_a_leaf_node(tmp_path: Path) -> None:
    link, port, monitoring = free_ports(3, PORTS)
    remote = f'leafnodes {{ remotes: [{{ url: "nats://127.0.0.1:{link}" }}] }}'
    configure(tmp_path / "leaf", port, monitoring, remote, jetstream="enabled: false")
    leaf = process_in(tmp_path / "leaf")

    with run_nats(tmp_path, f'leafnodes {{ listen: "127.0.0.1:{link}" }}', jetstream="domain: hub"):
        try:
            leaf.start()
            wait_for_servers(
                lambda: any(remote["subscriptions"] for remote in leaf_links(monitoring)), TIMEOUT_SECONDS, [leaf]
            )

            stage = stage_on(f"nats://127.0.0.1:{port}?replicas=1&domain=hub")
            with anyio.fail_after(TIMEOUT_SECONDS):
                async with stage.member_for(*stage.numbered(2, key=b"k")) as consumer, stage.backend.status() as reader:
                    (status,) = await reader.read([stage.spec()])
                    assert status.unfinished == 2
                    assert bodies(await consumer.handle(2)) == [b"0", b"1"]
        finally:
            leaf.stop()


def leaf_links(monitoring: int) -> list[dict[str, object]]:
    return (read_endpoint(monitoring, "/leafz") or {}).get("leafs") or []
