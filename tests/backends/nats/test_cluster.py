"""NATS clusters: lists of servers, servers that are down or partitioned, and stale replicas."""

from __future__ import annotations

import asyncio
import json
import logging
import time
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import anyio
import nats
import pytest
from nats.errors import NoRespondersError
from nats.js.api import StreamSource
from nats.js.errors import ServiceUnavailableError

from reliamq.backends import open_backend
from reliamq.parts.pause import until_reached
from reliamq.spi import BrokerUnavailable, ConfigurationError, Confirmation, Severity
from reliamq.testing.conformance.dead_letters import bury, record_of
from reliamq_nats.settings import read_settings
from tests.backends.nats.test_nats import assert_round_trip, stage_on
from tests.support.servers.cluster import free_ports
from tests.support.servers.nats import PORTS, configure, process_in, read_endpoint, run_nats
from tests.support.servers.process import wait_for_servers
from tests.support.servers.proxy import Proxy
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.server]
PREFER_FIRST = b'{"placement": {"preferred": "nats-0"}}'
SYSTEM_ACCOUNT = "accounts { $SYS { users: [{ user: admin, password: admin }] } }"


@pytest.mark.full
async def test_a_server_that_is_down_is_skipped(tmp_path: Path) -> None:
    with run_nats(tmp_path) as server, Proxy(free_ports(1, PORTS)[0], server.port) as down:
        down.refuse()
        with anyio.fail_after(TIMEOUT_SECONDS):  # the client's default is to try one server for two minutes
            await assert_round_trip(server.url.replace("://", "://" + f"127.0.0.1:{down.listen}," * 3))

            with pytest.raises(BrokerUnavailable):
                await stage_on(f"nats://127.0.0.1:{down.listen}").declare()


async def test_each_server_of_a_list_may_repeat_the_scheme_and_the_credentials(tmp_path: Path) -> None:
    with run_nats(tmp_path, 'authorization { user: shop, password: "s,cret" }') as server:
        url = f"nats://shop:s,cret@127.0.0.1:{server.port}"
        await assert_round_trip(f"{url},{url}?replicas=1")


@pytest.mark.parametrize(
    "url", ["nats://a:4222,nats://b:4222", "nats://a, nats://b", "nats://a,b", "nats://a/,nats://b/"]
)
def test_the_spellings_of_a_server_list_are_equivalent(url: str) -> None:
    assert read_settings(url, {}).servers == ("a:4222", "b:4222")


@pytest.mark.parametrize(
    ("url", "expected"),
    [
        ("nats://shop:secret@a,tls://shop:secret@b", "same scheme"),
        ("tls://secret@a,nats://secret@b", "same scheme"),
        ("nats://shop:secret@a,nats://shop:secret2@b", "same credentials"),
        ("nats://a,nats://secret@b", "same credentials"),
        ("nats://a?replicas=1,nats://b", "after the last server"),
    ],
)
def test_a_server_list_that_contradicts_itself_is_refused(url: str, expected: str) -> None:
    with pytest.raises(ConfigurationError, match=expected) as raised:
        open_backend(url)
    assert "secret" not in str(raised.value)


async def is_missing(client: nats.NATS, stream: str, request: bytes) -> bool:
    reply = await client.request(f"$JS.API.DIRECT.GET.{stream}", request, TIMEOUT_SECONDS)
    return "Status" in reply.headers


@pytest.mark.full
async def test_a_stale_replica_does_not_hide_messages_or_dead_letters(tmp_path: Path) -> None:
    with run_nats(tmp_path) as server:
        stage = stage_on(f"{server.url}&partitions=1")
        await stage.declare()
        await stage.publish(stage.message())
        await bury(stage, record_of(stage.message()))

        # A mirror answers direct gets at random, like any replica. Its filter makes it miss messages, as if it lagged.
        async with await nats.connect(f"127.0.0.1:{server.port}") as client:
            for name, prefix, missing in (
                ("reliamq-notes", "reliamq.note", "dead.>"),
                (f"reliamq-topic-{stage.topic}", f"reliamq.topic.{stage.topic}", "0"),
            ):
                await client.jetstream().publish(f"{prefix}.other", b"a mirror answers once it has a message")
                mirror = StreamSource(name, filter_subject=f"{prefix}.other")
                await client.jetstream().add_stream(name=f"stale-{name}", mirror=mirror, mirror_direct=True)

                request = json.dumps({"next_by_subj": f"{prefix}.{missing}"}).encode()
                await eventually(partial(is_missing, client, name, request))

        async with stage.backend.status() as reader:
            statuses = [status for _ in range(30) for status in await reader.read([stage.spec()])]

    assert {(status.unfinished, status.dead_letters) for status in statuses} == {(1, 1)}


@dataclass
class SplittableCluster:
    """Three servers. All routes of the first one pass through `links`."""

    ports: list[int]
    monitoring: list[int]
    links: list[Proxy]

    def url(self, *servers: int) -> str:
        return "nats://" + ",".join(f"127.0.0.1:{self.ports[number]}" for number in servers)

    def isolate_first(self) -> None:
        for link in self.links:
            link.refuse()

    async def lead_from_first(self, stream: str) -> None:
        async def is_leader() -> bool:
            # During an election, a request gets either no reply or an error
            with suppress(TimeoutError, ServiceUnavailableError):
                if (await client.jetstream(timeout=3).stream_info(stream)).cluster.leader == "nats-0":
                    return True
                await client.request(f"$JS.API.STREAM.LEADER.STEPDOWN.{stream}", PREFER_FIRST, 3)
            return False

        async with await nats.connect(self.url(0)) as client:
            await eventually(is_leader)

    async def lead_cluster_from_first(self) -> None:
        """Otherwise the isolated server misses the cluster's leader, and stops answering at a random earlier time."""

        async def is_leader() -> bool:
            if read_endpoint(self.monitoring[0], "/jsz")["meta_cluster"].get("leader") == "nats-0":
                return True
            with suppress(TimeoutError, NoRespondersError):
                await client.request("$JS.API.META.LEADER.STEPDOWN", PREFER_FIRST, 3)
            return False

        async with await nats.connect(f"nats://admin:admin@127.0.0.1:{self.ports[0]}") as client:
            await eventually(is_leader)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[SplittableCluster]:
    """A private cluster at the default `sync_interval`."""
    reserved = free_ports(12, PORTS)
    ports, monitoring, routes, proxied = (reserved[start : start + 3] for start in range(0, 12, 3))
    peers = [proxied[1:], routes[1:], routes[1:]]

    with ExitStack() as stack:
        closed, *links = (stack.enter_context(Proxy(*pair)) for pair in zip(proxied, routes, strict=True))
        closed.refuse()  # the servers advertise this port, so that they discover no direct route

        processes = []
        for number in range(3):
            urls = ", ".join(f'"nats://127.0.0.1:{port}"' for port in peers[number])
            addresses = f'listen: "127.0.0.1:{routes[number]}", advertise: "127.0.0.1:{closed.listen}"'
            folder = tmp_path / f"nats-{number}"
            block = f"cluster {{ name: split, {addresses}, routes: [{urls}] }}\n{SYSTEM_ACCOUNT}"
            configure(folder, ports[number], monitoring[number], block, jetstream='sync_interval: "2m"')
            processes.append(process_in(folder))
            stack.callback(processes[-1].kill)
            processes[-1].start()

        wait_for_servers(lambda: all(read_endpoint(port, "/healthz") for port in monitoring), 90, processes)
        yield SplittableCluster(ports, monitoring, links)


@pytest.mark.full
async def test_a_client_leaves_a_server_that_is_partitioned_from_its_cluster(cluster: SplittableCluster) -> None:
    with Proxy(free_ports(1, PORTS)[0], cluster.ports[1]) as second:
        second.refuse()  # so that the client connects to the first server
        stage = stage_on(f"{cluster.url(0)},127.0.0.1:{second.listen}?partitions=1")
        with anyio.fail_after(TIMEOUT_SECONDS):
            await until_reached(stage.declare, "a test", logging.getLogger())

        async with stage.backend.publisher() as publisher:
            second.heal()
            cluster.isolate_first()

            async def is_confirmed() -> bool:
                (outcome,) = await publisher.send([stage.message()], deadline=time.monotonic() + 20)
                return isinstance(outcome, Confirmation)

            await eventually(is_confirmed)


@pytest.mark.full
async def test_the_audit_reports_a_cluster_that_does_not_fsync_as_a_risk(cluster: SplittableCluster) -> None:
    stage = stage_on(f"{cluster.url(0, 1, 2)}?monitoring_port={cluster.monitoring[0]}")
    with anyio.fail_after(TIMEOUT_SECONDS):
        await until_reached(stage.declare, "a test", logging.getLogger())

    async with stage.backend.storage() as storage:
        (finding,) = [found for found in await storage.audit([stage.spec()]) if found.setting == "sync_always"]

    assert finding.severity is Severity.RISKS
    assert "while another is down" in finding.why


@pytest.mark.full
async def test_a_read_from_a_deposed_leader_fails(cluster: SplittableCluster) -> None:
    stage = stage_on(f"{cluster.url(1, 2)}?partitions=1")
    with anyio.fail_after(TIMEOUT_SECONDS):
        await until_reached(stage.declare, "a test", logging.getLogger())
    await cluster.lead_from_first("reliamq-notes")
    cluster.isolate_first()

    with anyio.fail_after(TIMEOUT_SECONDS):
        await until_reached(lambda: stage.declare("g", "new"), "a test", logging.getLogger())

    # The first server may act as the leader for a few more seconds, and does not have the new group
    with pytest.raises(BrokerUnavailable):
        async with open_backend(cluster.url(0)).dead_letters() as dead_letters:
            await dead_letters.find()


@pytest.mark.full
async def test_open_connections_to_a_deposed_leader_read_nothing_stale(cluster: SplittableCluster) -> None:
    stage = stage_on(f"{cluster.url(1, 2)}?partitions=1")
    groups = [(stage.topic, "g")]
    with anyio.fail_after(TIMEOUT_SECONDS):
        await until_reached(stage.declare, "a test", logging.getLogger())
    await cluster.lead_cluster_from_first()
    await cluster.lead_from_first("reliamq-notes")

    async def write_on_majority() -> bool:
        # A request that was routed to the old leader gets no reply, and that leader steps down within 20 s
        with suppress(BrokerUnavailable), anyio.move_on_after(1):
            async with stage.backend.metadata() as writer, stage.backend.checkpoints() as marker:
                await writer.write("route", b"new", revision=0)
                await marker.write(groups, 7)
                return True
        return False

    isolated = open_backend(cluster.url(0))
    async with isolated.metadata() as metadata, isolated.checkpoints() as checkpoints:
        assert await metadata.read() == {}
        cluster.isolate_first()
        await eventually(write_on_majority)

        results = await asyncio.gather(metadata.read(), checkpoints.read(groups), return_exceptions=True)

    assert [type(result) for result in results] == [BrokerUnavailable] * 2, results
