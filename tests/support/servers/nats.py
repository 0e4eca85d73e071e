"""NATS servers with JetStream: a shared server, a shared cluster of three, and private servers."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Any, Self

import nats

from tests.support.installing import program
from tests.support.servers.cluster import PORTS_FILE, Cluster, free_ports
from tests.support.servers.process import ServerProcess, wait_for_servers
from tests.support.timeouts import TIMEOUT_SECONDS

PORTS = range(13_000, 14_000)


def configure(
    folder: Path, port: int, monitoring: int, more: str = "", jetstream: str = "sync_interval: always"
) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "nats.conf").write_text(
        f'server_name: "{folder.name}"\nlisten: "127.0.0.1:{port}"\nhttp: "127.0.0.1:{monitoring}"\n'
        f'jetstream {{ store_dir: "{folder}/data", {jetstream} }}\n{more}\n'
    )


def process_in(folder: Path) -> ServerProcess:
    return ServerProcess(folder.name, folder, [program("nats-server", "nats"), "-c", "nats.conf"])


def read_endpoint(monitoring: int, path: str) -> Any:
    """Return the response of a monitoring endpoint, or None if the server is unreachable or unhealthy."""
    connection = HTTPConnection("127.0.0.1", monitoring, timeout=5)
    try:
        connection.request("GET", path)
        response = connection.getresponse()
        return json.load(response) if response.status == 200 else None
    except OSError, HTTPException:
        return None
    finally:
        connection.close()


class NatsCluster(Cluster):
    """Three servers that fsync every message."""

    name = "nats"

    def __init__(self, folder: Path, ports: list[list[int]]) -> None:
        super().__init__(folder, [process_in(folder / f"nats-{number}") for number in range(len(ports))])
        self.ports = ports

    @classmethod
    def prepare(cls, folder: Path) -> None:
        reserved = free_ports(9, PORTS)
        ports = [reserved[start : start + 3] for start in (0, 3, 6)]
        routes = ", ".join(f'"nats://127.0.0.1:{route}"' for _, _, route in ports)
        for number, (port, monitoring, route) in enumerate(ports):
            cluster = f'cluster {{ name: tests, listen: "127.0.0.1:{route}", routes: [{routes}] }}'
            configure(folder / f"nats-{number}", port, monitoring, cluster)
        (folder / PORTS_FILE).write_text(json.dumps(ports))

    @classmethod
    def of(cls, folder: Path) -> Self:
        return cls(folder, json.loads((folder / PORTS_FILE).read_text()))

    @property
    def url(self) -> str:
        return "nats://" + ",".join(f"127.0.0.1:{port}" for port, _, _ in self.ports)

    @property
    def addresses(self) -> list[str]:
        """The servers, in the format of `nats.connect`."""
        return [f"nats://127.0.0.1:{port}" for port, _, _ in self.ports]

    def clear(self) -> None:
        """Delete all streams, consumers and key-value buckets, and wait until a new stream can be replicated."""
        with ThreadPoolExecutor(1) as pool:  # this thread may be running an event loop
            wait_for_servers(
                lambda: pool.submit(asyncio.run, self._try_to_clear()).result(), TIMEOUT_SECONDS, self.servers
            )

    async def _try_to_clear(self) -> bool:
        with suppress(nats.errors.Error, OSError):  # requests fail during a leader election
            async with await nats.connect(self.addresses, allow_reconnect=False) as client:
                reply = json.loads((await client.request("$JS.API.STREAM.NAMES", timeout=5)).data)
                for stream in reply.get("streams") or []:
                    await client.jetstream().delete_stream(stream)

                if len(self.servers) > 1:  # a server reports itself healthy before the leader places replicas on it
                    await client.jetstream().add_stream(name="probe", num_replicas=len(self.servers))
                    await client.jetstream().delete_stream("probe")
                return "error" not in reply and not reply["streams"]
        return False

    def _is_ready(self) -> bool:
        return all(read_endpoint(monitoring, "/healthz?js-meta-only=true") for _, monitoring, _ in self.ports)

    def _is_replicated(self) -> bool:
        return all(read_endpoint(monitoring, "/healthz") for _, monitoring, _ in self.ports)


class SingleNats(NatsCluster):
    """One server that fsyncs every message."""

    name = "nats-single"

    @classmethod
    def prepare(cls, folder: Path) -> None:
        port, monitoring, unused_route = free_ports(3, PORTS)
        configure(folder / "nats-0", port, monitoring)
        (folder / PORTS_FILE).write_text(json.dumps([[port, monitoring, unused_route]]))

    @property
    def options(self) -> dict[str, object]:
        return {"replicas": 1}

    @property
    def durability(self) -> str:
        return "fsynced"


class OwnNats:
    """A private server.

    Args:
        folder: The folder for its files.
        more: Additional lines of its configuration.
        jetstream: Additional settings in the block `jetstream`.
    """

    def __init__(self, folder: Path, more: str, jetstream: str) -> None:
        self.port, self.monitoring = free_ports(2, PORTS)
        configure(folder, self.port, self.monitoring, more, jetstream)
        self.process = process_in(folder)
        self.url = f"nats://127.0.0.1:{self.port}?replicas=1"

    def start(self) -> None:
        self.process.start()
        wait_for_servers(lambda: read_endpoint(self.monitoring, "/healthz"), TIMEOUT_SECONDS, [self.process])


@contextmanager
def run_nats(folder: Path, more: str = "", jetstream: str = "sync_interval: always") -> Iterator[OwnNats]:
    """Run one server until the block ends."""
    server = OwnNats(folder / "nats", more, jetstream)
    try:
        server.start()
        yield server
    finally:
        server.process.stop()
