"""The chain's processes and servers, and what can be read from them."""

import json
import os
import signal
import sys
import time

from tests import ROOT
from tests.system.chaos.chain.checker import EFFECTS, Check, Effect, Ledger, Repair, Sent
from tests.system.chaos.chain.provider import Provider
from tests.system.chaos.chain.services.shared import TABLE
from tests.system.chaos.clusters.base import STOP_SECONDS
from tests.system.chaos.clusters.postgresql import Postgresql
from tests.system.chaos.deployment import HEALTH_PORT, RELIAMQ
from tests.system.chaos.history import read_lines
from tests.system.chaos.infrastructure.commands import wait_for
from tests.system.chaos.infrastructure.network import Network
from tests.system.chaos.monitor import Monitor
from tests.system.chaos.timeline import Timeline

PACKAGE = "tests.system.chaos.chain"
PEER_TOKEN = "token-of-the-chain"  # noqa: S105

SETTINGS = """
    profile = "production"
    reconcile.repair = true
"""
LINKS = {
    "shop": f"""
        services.billing.url = "http://dashboard:8400"
        services.billing.token = "{PEER_TOKEN}"
    """,
    "billing": f"""
        services.shop.database = "postgresql://postgres@shop-db/postgres"
        services.bank.database = "postgresql://postgres@bank-db/postgres"
        ui.peer_token = "{PEER_TOKEN}"
    """,
    "bank": """
        services.billing.database = "postgresql://postgres@billing-db/postgres"
    """,
}


class Service:
    """One service. Each of its `hosts` runs a worker and a relay."""

    def __init__(self, network, name, instances):
        self.name = name
        self.module = f"{PACKAGE}.services.{name}"
        self.database = Postgresql(network, f"{name}-db")
        self.hosts = [network.add_host(f"{name}-{number + 1}") for number in range(instances)]
        self.observer = network.add_host(f"{name}-check")

    def query(self, statement):
        with self.database.connect() as connection:
            return connection.execute(statement).fetchall()

    def checks(self, since):
        checks = [Check(self.name, **record) for record in read_lines(self.observer.folder / "checks")]
        return [check for check in checks if check.started_at >= since]


class Chain:
    """A deployment that runs one cell after another."""

    def __init__(self, broker_class, seed):
        self.network = Network()
        self.timeline = Timeline()
        self.broker = broker_class.create(self.network, None)
        self.provider = Provider()
        self.shop = Service(self.network, "shop", instances=1)
        self.billing = Service(self.network, "billing", instances=2)
        self.bank = Service(self.network, "bank", instances=1)
        self.services = [self.shop, self.billing, self.bank]
        self.monitors = {host: Monitor(host, self.timeline) for service in self.services for host in service.hosts}

        self._seed = seed
        self._customers = self.network.add_host("customers")
        self._dashboard = self.network.add_host("dashboard")
        self._processes = {}
        self._epoch = time.time() - time.monotonic()

        # Settings of the caller must not point the services at anything outside the sandbox.
        for name in [name for name in os.environ if name.startswith("RELIAMQ_") or name.lower().endswith("_proxy")]:
            del os.environ[name]

        self._environment = {
            "PYTHONPATH": os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(ROOT)])),
            "PROVIDER_URL": self.provider.url,
        }

    def start(self):
        for host in self.broker.hosts:
            self.broker.start_server(host)

        for service in self.services:
            self._configure(service, *service.hosts, service.observer)
            service.database.start()
            with service.database.connect() as connection:
                connection.execute(TABLE)

        self._configure(self.shop, self._customers)
        self._configure(self.billing, self._dashboard)
        self.broker.start()
        self._launch(self._dashboard, RELIAMQ, "ui", f"--host={self._dashboard.address}")
        self.start_instances(*self.monitors)

        self.reconcile_since(time.time())
        self._launch(self._customers, sys.executable, "-m", f"{PACKAGE}.customers", self._seed)
        for service in self.services:
            (service.observer.folder / "checks").touch()
            self._launch(service.observer, sys.executable, "-m", f"{PACKAGE}.observer", service.module)
        wait_for(lambda: self.bank.query("SELECT 1 FROM effects WHERE kind = 'payout'"), "a payout", interval=1)

    def start_instances(self, *hosts):
        for host in hosts:
            self._launch(host, RELIAMQ, "run", "--relay", "--log-format=json", f"--health={host.address}:{HEALTH_PORT}")
        wait_for(lambda: all(self.monitors[host].ready for host in hosts), f"{hosts} to be ready")

    def stop_instances(self, *hosts):
        self.timeline.add(f"SIGTERM to {hosts}")
        for host in hosts:
            self._processes[host].terminate()
        for host in hosts:
            self._processes.pop(host).wait(STOP_SECONDS)
        wait_for(lambda: not any(self.monitors[host].ready for host in hosts), f"the probes of {hosts} to fail")

    def restart_instance(self, host):
        self.stop_instances(host)
        self.start_instances(host)

    def burst(self):
        """Make many customers order at once."""
        self._processes[self._customers].send_signal(signal.SIGUSR1)

    def reconcile_since(self, moment):
        """Set the start of the range that the observers check."""
        for service in self.services:
            (service.observer.folder / "since").write_text(str(moment))

    def command(self, service, *arguments):
        """Run a `reliamq` command as an operator, and return its output."""
        return service.observer.run(RELIAMQ, *arguments, environment=self._environment)

    def exited(self):
        return [host for host, process in self._processes.items() if process.poll() is not None]

    def ledger(self):
        # The shop is read last, so that no effect is seen without its order.
        calls = list(self.provider.calls)
        sagas = self.billing.query("SELECT id, state FROM reliamq_saga")
        effects = [Effect(kind, order, at) for order, state in sagas for kind, at in json.loads(state)["steps"]]
        for service in reversed(self.services):
            effects += [Effect(*row) for row in service.query("SELECT kind, order_id, at FROM effects")]
        return Ledger(effects, calls)

    def sent(self):
        return [
            Sent(service.name, topic, json.loads(body)["order"], sent_at)
            for service in self.services
            for topic, body, sent_at in service.query("SELECT topic, body, sent_at FROM reliamq_outbox_sent")
            if topic in EFFECTS
        ]

    def checks(self, since):
        return [check for service in self.services for check in service.checks(since)]

    def log_lines(self, since):
        """Return the lines of all workers and relays, each with its Unix time."""
        lines = [line for monitor in self.monitors.values() for line in monitor.lines_since(since - self._epoch)]
        return [(line.at + self._epoch, line) for line in lines]

    def repairs(self, since):
        query = "SELECT topic, group_name, happened_at FROM reliamq_history_event WHERE event = 'repaired'"
        repairs = [Repair(*row) for service in self.services for row in service.query(query)]
        return [repair for repair in repairs if repair.at > since]

    def _configure(self, service, *hosts):
        addresses = f"""
            app = "{service.module}:app"
            broker = "{self.broker.url}"
            database = "{service.database.url}"
        """
        for host in hosts:
            (host.folder / "reliamq.toml").write_text(addresses + SETTINGS + LINKS[service.name])

    def _launch(self, host, *command):
        self._processes[host] = host.start(*command, environment=self._environment)
