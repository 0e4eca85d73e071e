"""A real S3 server: SeaweedFS from conda-forge, in one process that listens only on the loopback interface."""

from __future__ import annotations

import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from obstore.exceptions import BaseError
from obstore.store import S3Store

from tests.support.installing import program
from tests.support.run import server_folder
from tests.support.servers.cluster import START_SECONDS, free_ports
from tests.support.servers.process import ServerProcess, wait_for_servers

__all__ = ["BUCKET", "Seaweedfs", "run_seaweedfs"]

PORTS = range(11_000, 12_000)
SERVICES = ("master", "volume", "filer", "s3")
ACCESS_KEY = "reliamq-tests"
SECRET_KEY = "only-for-the-tests"  # noqa: S105
REGION = "us-east-1"
BUCKET = "bodies"


class Seaweedfs:
    """One server, which keeps its ports and its data when it is killed and started again.

    Attributes:
        endpoint: The URL of the S3 API.
        port: Its port.
        process: For killing and pausing the server.
    """

    def __init__(self, folder: Path) -> None:
        options = [f"{service}.{port}" for service in SERVICES for port in ("port", "port.grpc")]
        ports = dict(zip(options, free_ports(len(options), PORTS), strict=True))
        command = [
            program("weed", "seaweedfs"),
            "-logtostderr",
            "server",
            "-dir=.",
            "-ip=127.0.0.1",
            "-ip.bind=127.0.0.1",
            *[f"-{option}={port}" for option, port in ports.items()],
            "-master.telemetry=false",
            "-master.electionTimeout=1s",
            "-master.volumeSizeLimitMB=30000",
            "-volume.max=1000",  # each bucket takes several volumes
            "-volume.minFreeSpace=0",
            "-filer.localSocket=filer.sock",
            "-s3",
            "-s3.localSocket=s3.sock",
            "-s3.port.iceberg=0",
        ]
        credentials = {"AWS_ACCESS_KEY_ID": ACCESS_KEY, "AWS_SECRET_ACCESS_KEY": SECRET_KEY}

        self.port = ports["s3.port"]
        self.endpoint = f"http://127.0.0.1:{self.port}"
        self.process = ServerProcess("seaweedfs", folder, command, credentials)

    @property
    def options(self) -> dict[str, Any]:
        """The options of a client. With explicit credentials, it never asks a metadata service."""
        return {
            "endpoint": self.endpoint,
            "region": REGION,
            "access_key_id": ACCESS_KEY,
            "secret_access_key": SECRET_KEY,
        }

    def start(self) -> None:
        """Start the server unless it is running, and wait until it stores objects."""
        self.process.resume()
        self.process.start()
        wait_for_servers(self._stores_objects, START_SECONDS, [self.process])

    def new_store(self) -> dict[str, Any]:
        """Return the section `object_store` of the settings, with a new prefix."""
        return {"url": f"s3://{BUCKET}/test-{uuid.uuid4().hex[:12]}", "options": self.options}

    def client(self, url: str) -> S3Store:
        """Return a client with which a test inspects or damages the objects below a URL."""
        retries: Any = {"max_retries": 0}
        return S3Store.from_url(url, **self.options, client_options={"allow_http": True}, retry_config=retries)

    def _stores_objects(self) -> bool:
        client = self.client(f"s3://{BUCKET}")
        try:
            client.put("first", bytes(10_000))  # this also creates the bucket
            client.put("second", bytes(10_000))  # this waits until the server has run for 15 seconds
        except BaseError, FileNotFoundError:
            return False
        return True


@contextmanager
def run_seaweedfs() -> Iterator[Seaweedfs]:
    """Run one server until the block ends, and then delete its data."""
    with server_folder("seaweedfs") as folder:
        server = Seaweedfs(folder)
        try:
            server.start()
            yield server
        finally:
            server.process.kill()
