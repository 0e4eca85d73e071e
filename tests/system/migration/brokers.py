"""Single nodes that belong to one test, which may kill them and shut them down."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from urllib.parse import urlencode

from tests.support.run import server_folder
from tests.support.servers.cluster import free_ports
from tests.support.servers.kafka import KafkaNode
from tests.support.servers.nats import SingleNats
from tests.support.servers.postgresql import PORTS, run_postgresql
from tests.support.servers.process import ServerProcess
from tests.support.servers.rabbitmq import RabbitmqNode
from tests.support.servers.redis import RedisPair

NODES = {"redis": RedisPair, "rabbitmq": RabbitmqNode, "kafka": KafkaNode, "nats": SingleNats}
DURABILITIES = ("development", "fsynced", "replicated")


@dataclass(frozen=True)
class Broker:
    """A running broker.

    Attributes:
        url: Its URL, with the settings that a single node needs.
        durability: The highest value of the setting `durability` that it provides.
        kill: Ends its servers with SIGKILL.
        restart: Starts them again, and waits until they are ready.
        servers: The processes of a broker other than PostgreSQL.
    """

    name: str
    url: str
    durability: str
    kill: Callable[[], None]
    restart: Callable[[], None]
    servers: Sequence[ServerProcess] = ()


@contextmanager
def run_broker(name: str, **options: object) -> Iterator[Broker]:
    """Run an empty broker until the block ends. `options` are added to its URL."""
    if name == "postgresql":
        with run_postgresql(port=free_ports(1, PORTS)[0], fsync="on") as server:
            url = _with_query(server.url("postgres"), options)
            yield Broker(name, url, "fsynced", server.process.kill, server.process.start)
        return

    with server_folder(name) as folder:
        NODES[name].prepare(folder / "node")
        node = NODES[name].of(folder / "node")

        def kill() -> None:
            for process in node.servers:
                process.kill()

        try:
            node.start()
            node.wait_until_healthy()
            url = _with_query(node.url, node.options | options)
            yield Broker(name, url, node.durability, kill, node.start, node.servers)
        finally:
            kill()
            node.stop()


def _with_query(url: str, options: dict[str, object]) -> str:
    return f"{url}?{urlencode(options)}" if options else url
