"""The system under test: a broker, a database, two workers, two relays, a producer and a reconciler."""

import os
import sys
from pathlib import Path

from tests import ROOT
from tests.support.load import RATE
from tests.system.chaos.clusters.postgresql import Postgresql
from tests.system.chaos.infrastructure.commands import SetupError, wait_for
from tests.system.chaos.infrastructure.network import Network
from tests.system.chaos.infrastructure.sandbox import SCRATCH
from tests.system.chaos.workload.streams import TABLES

APPLICATION = "tests.system.chaos.workload.application:app"
RELIAMQ = Path(sys.executable).with_name("reliamq")
HEALTH_PORT = 9100
LEASE_SECONDS = 10
"""The default of 30 s would make it impossible to take over a failed worker's messages within the 30 s target."""

if RATE:
    SETTINGS = {"RELIAMQ_PROFILE": "production"}
    LOAD = f"{RATE} orders/s, production profile, default timeouts"
else:
    SETTINGS = {
        "RELIAMQ_OUTBOX__KEEP": "1d",
        "RELIAMQ_RELAY__POLL": "500ms",
        "RELIAMQ_WORKER__LEASE": str(LEASE_SECONDS),
    }
    LOAD = f"about 1.5 orders/s, lease of {LEASE_SECONDS} s"


class Deployment:
    def __init__(self, broker_class):
        self.network = Network()
        self.database = Postgresql(self.network)
        self.broker = broker_class.create(self.network, self.database)
        self.not_applicable = broker_class.not_applicable  # a shared broker is the database, which has its own list
        self.workers = [self.network.add_host(f"worker-{number}") for number in (1, 2)]
        self.relays = [self.network.add_host(f"relay-{number}") for number in (1, 2)]
        self.producer = self.network.add_host("producer")
        self.reconciler = self.network.add_host("reconciler")

        self.records = SCRATCH / "records"
        self.records.mkdir()
        for name in ("produced", "external-effects", "reconciliations"):
            (self.records / name).touch()

        # Settings of the caller must not point the application at anything outside the sandbox.
        for name in [name for name in os.environ if name.startswith("RELIAMQ_")]:
            del os.environ[name]

        self._environment = {
            "PYTHONPATH": os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(ROOT)])),
            "CHAOS_RECORDS": str(self.records),
            "RELIAMQ_BROKER": self.broker.url,
            "RELIAMQ_DATABASE": self.database.url,
            "RELIAMQ_DURABILITY": broker_class.durability,
            **SETTINGS,
        }

    @property
    def services(self):
        """The hosts that answer health probes."""
        return [*self.workers, *self.relays]

    def start(self):
        self.database.start()
        with self.database.connect() as connection:
            connection.execute(TABLES)

        self.broker.start()
        self.start_application()

    def start_application(self):
        produced = self.records / "produced"
        size = produced.stat().st_size
        producer = self.producer.start(
            sys.executable, "-m", "tests.system.chaos.workload.producer", environment=self._environment
        )

        wait_for(lambda: produced.stat().st_size > size or producer.poll() is not None, "the producer")
        if producer.poll() is not None:
            raise SetupError(f"the producer did not start:\n{self.producer.log.read_text()[-3000:]}")

        for host in self.services:
            command = "run" if host in self.workers else "relay"
            options = ["--log-format=json", f"--health={host.address}:{HEALTH_PORT}"]
            host.start(RELIAMQ, command, APPLICATION, *options, environment=self._environment)

        self.reconciler.start(
            sys.executable, "-m", "tests.system.chaos.workload.reconciler", environment=self._environment
        )

    def kill_application(self):
        for host in [self.producer, self.reconciler, *self.services]:
            host.kill()

    def expire_sent_messages(self, created_before):
        """Delete old messages that the outbox keeps for a replay, as the end of `outbox.keep` would."""
        with self.database.connect() as connection:
            connection.execute("DELETE FROM reliamq_outbox_sent WHERE time::timestamptz < %s", [created_before])

    def command(self, *arguments):
        """Run a `reliamq` command as an operator, and return its output."""
        return self.producer.run(RELIAMQ, *arguments, environment=self._environment)
