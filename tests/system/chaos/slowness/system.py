"""The system under test: the scale scenario's service, on one node of a broker and one PostgreSQL server."""

import time
from contextlib import ExitStack, contextmanager
from urllib.parse import urlsplit

import psutil

from tests.system.chaos.faults.definition import BROKER, DATABASE
from tests.system.chaos.infrastructure.commands import execute
from tests.system.chaos.slowness.latency import SlowLink
from tests.system.chaos.slowness.throttle import Server
from tests.system.migration.brokers import run_broker
from tests.system.scale.database import database_server
from tests.system.scale.deployment import deployed
from tests.system.scale.traffic import Traffic

TOPICS = 30
WORKERS = 4
WEB_PROCESSES = 2
RATE = 20
CLIENTS = 32
WARM_UP_SECONDS = 15
LOAD = f"{RATE} orders/s, {TOPICS} topics, {WORKERS} workers, production profile, default settings"


class System:
    """A running deployment under steady traffic.

    Attributes:
        servers, ports: By the target of a fault.
    """

    def __init__(self, deployment, broker, database):
        self.deployment = deployment
        self.traffic = Traffic(range(TOPICS))
        self.link = SlowLink()
        self.servers = {
            BROKER: Server([server.pid for server in broker.servers]),
            DATABASE: Server([database.process.pid]),
        }
        self.ports = {BROKER: _client_ports(broker), DATABASE: {database.port}}

    def start(self):
        workers = [self.deployment.start_worker() for _ in range(WORKERS)]
        web_processes = [self.deployment.start_web() for _ in range(WEB_PROCESSES)]
        self.deployment.wait_until_ready(*workers, *web_processes)
        self.traffic.add(*web_processes)

    def note(self, text):
        with (self.deployment.folder / "timeline.txt").open("a") as file:
            file.write(f"{time.strftime('%H:%M:%S')} {text}\n")


def _client_ports(broker):
    """Return the port in the URL, and that of RabbitMQ's management API."""
    sockets = [socket for server in broker.servers for socket in psutil.Process(server.pid).net_connections("tcp")]
    listening = {socket.laddr.port for socket in sockets if socket.status == psutil.CONN_LISTEN}
    return {urlsplit(broker.url).port} | {port for port in listening if f"%3A{port}" in broker.url}


@contextmanager
def running_system(name, seed):
    execute("ip", "link", "set", "dev", "lo", "up")
    with ExitStack() as stack:
        broker = stack.enter_context(run_broker(name))
        database = stack.enter_context(database_server())
        deployment = stack.enter_context(deployed(f"slow-{name}", database, TOPICS, broker.url, broker.durability))
        system = System(deployment, broker, database)
        system.start()

        stack.enter_context(system.traffic.steady(CLIENTS, RATE, seed))
        deployment.run_for(WARM_UP_SECONDS)
        deployment.wait_for_effects(system.traffic.accepted())
        yield system
