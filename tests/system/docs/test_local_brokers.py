"""The commands and settings in "Run a broker on your laptop" work as written, on other ports."""

from __future__ import annotations

import re
import signal
import subprocess
import tempfile
import tomllib
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import anyio
import pytest
from pydantic import BaseModel

from reliamq import Reliamq, Settings
from reliamq.backends import open_backend
from tests.support.docs import BLOCKS, commands, titled
from tests.support.installing import program
from tests.support.servers import nats, own_redis, postgresql
from tests.support.servers.cluster import free_ports, is_listening
from tests.support.servers.short_lived import as_user, serve, user_for
from tests.support.timeouts import PROGRAM_TIMEOUT_SECONDS

PAGE = "brokers/local.md"
CONFIGURATIONS = {
    tomllib.loads(block.text)["broker"].partition("://")[0]: block.text
    for block in BLOCKS
    if (block.page, block.title) == (PAGE, "reliamq.toml")
}


class Order(BaseModel):
    number: int


def with_ports(text: str, ports: dict[int, int]) -> str:
    return re.sub(r"\d+", lambda number: str(ports.get(int(number[0]), number[0])), text)


def arguments_of(name: str, ports: dict[int, int]) -> list[str]:
    (arguments,) = commands(PAGE, name)
    return [with_ports(argument, ports) for argument in arguments]


async def check_round_trip(broker: str, ports: dict[int, int]) -> None:
    """Start an application with the page's settings, which runs the audit, and handle one message."""
    app = Reliamq(Settings(**tomllib.loads(with_ports(CONFIGURATIONS[broker], ports))))
    orders = app.topic("orders", Order)
    stop = anyio.Event()
    received = []

    @app.handler(orders, group="billing", effects="repeatable")
    async def record(order: Order) -> None:
        received.append(order)
        stop.set()

    async with app:
        await orders.publish(Order(number=1))
        await app.run_worker(stop)

    assert received == [Order(number=1)]


@contextmanager
def run_postgresql_as_documented(ports: dict[int, int]) -> Iterator[None]:
    with tempfile.TemporaryDirectory(prefix="reliamq-pg-") as name:
        folder = Path(name)
        user = user_for(folder)
        programs = postgresql.postgresql_18()

        def run(command: str, *arguments: str) -> None:
            subprocess.run(
                [programs / command, *arguments],
                cwd=folder,
                check=True,
                timeout=PROGRAM_TIMEOUT_SECONDS,
                **as_user(user),
            )

        run("initdb", *arguments_of("initdb", ports), "--no-sync")
        run("pg_ctl", *arguments_of("pg_ctl", ports))
        try:
            run("createdb", *arguments_of("createdb", ports))
            yield
        finally:
            run("pg_ctl", "-D", "postgres-data", "stop")


def test_every_url_is_accepted_and_names_a_port_that_docker_publishes_only_on_loopback() -> None:
    containers = commands(PAGE, "docker")
    published = [words[index + 1] for words in containers for index, word in enumerate(words) if word == "-p"]
    addresses = {mapping.rpartition(":")[0] for mapping in published}

    assert len(containers) == len(CONFIGURATIONS) == 5
    assert all(address.startswith("127.0.0.1:") for address in addresses)
    for name, text in CONFIGURATIONS.items():
        backend = open_backend(tomllib.loads(text)["broker"])
        assert backend.name == name
        assert any(address in backend.url for address in addresses)


@pytest.mark.anyio
@pytest.mark.server
async def test_an_application_runs_on_the_redis_server(tmp_path: Path) -> None:
    (port,) = free_ports(1, own_redis.PORTS)
    ports = {6379: port}
    command = [program("redis-server", "redis"), *arguments_of("redis-server", ports)]

    with serve("Redis", command, tmp_path, None, lambda: is_listening(port), signal.SIGTERM):
        await check_round_trip("redis", ports)


@pytest.mark.anyio
@pytest.mark.server
async def test_an_application_runs_on_the_nats_server(tmp_path: Path) -> None:
    port, monitoring_port = free_ports(2, nats.PORTS)
    ports = {4222: port, 8222: monitoring_port}
    (tmp_path / "nats.conf").write_text(titled(PAGE, "nats.conf"))
    command = [program("nats-server", "nats"), *arguments_of("nats-server", ports)]

    with serve("NATS", command, tmp_path, None, lambda: is_listening(port), signal.SIGTERM):
        assert nats.read_endpoint(monitoring_port, "/varz")["http_host"] == "127.0.0.1"
        await check_round_trip("nats", ports)


@pytest.mark.anyio
@pytest.mark.server
@pytest.mark.soak
async def test_an_application_runs_on_the_postgresql_server() -> None:
    (port,) = free_ports(1, postgresql.PORTS)
    ports = {5432: port}

    with run_postgresql_as_documented(ports):
        await check_round_trip("postgresql", ports)
