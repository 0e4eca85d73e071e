"""What the faults need from a cluster. The defaults suit a cluster that elects its own leader."""

import subprocess
from abc import ABC, abstractmethod
from contextlib import ExitStack, contextmanager, suppress
from typing import ClassVar

from tests.system.chaos.infrastructure.commands import wait_for

STOP_SECONDS = 60


class DamagedData(Exception):
    """The servers have corrupted their own files, so that an operator has to rebuild the cluster."""


class Cluster(ABC):
    """The servers of a broker or a database, and the actions of their operator.

    Attributes:
        title: The column heading in the published matrix.
        description: Version, topology and the settings that differ from the defaults, for the published method.
        durability: The value of reliamq's setting.
        not_applicable: By fault name, why the fault cannot happen to this broker.
        may_lose: By fault name, why this broker's own guarantee allows a loss. Restores and wipes are implied.
        elects_leader: Whether the majority continues by itself when the leader is unreachable.
        runs_in_application: Whether the application's processes open the broker's files themselves.
        hosts: The hosts that clients connect to.
    """

    title: ClassVar[str]
    description: ClassVar[str]
    durability: ClassVar[str] = "replicated"
    not_applicable: ClassVar[dict[str, str]] = {}
    may_lose: ClassVar[dict[str, str]] = {}
    elects_leader: ClassVar[bool] = True
    runs_in_application: ClassVar[bool] = False

    def __init__(self, network, hosts):
        self.network = network
        self.hosts = hosts
        self.processes = {}

    @classmethod  # noqa: B027
    def install(cls):
        """Fetch the programs. This runs outside the sandbox, which has no route to a package registry."""

    @classmethod
    def create(cls, network, database):
        """Return the cluster as the broker of an application that uses ``database``."""
        return cls(network)

    @property
    @abstractmethod
    def url(self):
        """reliamq's URL of the cluster."""

    @abstractmethod
    def launch(self, host):
        """Start the server on a host and return its process. Its disk is empty at first, and after a wipe."""

    @abstractmethod
    def is_healthy(self):
        """Return whether every server answers and every replica has caught up."""

    @abstractmethod
    def leader(self):
        """Return the primary, or the host that leads the most partitions."""

    @property
    def data_hosts(self):
        return [host for host in self.hosts if host.disk]

    def start(self):
        """Start the servers that are not running, and wait until the cluster is healthy."""
        wait_for(self._supervise, f"a healthy cluster on {self.hosts}", interval=1)

    def start_server(self, host):
        if host not in self.processes or self.processes[host].poll() is not None:
            host.kill()
            self.processes[host] = self.launch(host)

    def stop_server(self, host):
        """Shut a server down cleanly, as for an upgrade."""
        self.processes[host].terminate()
        with suppress(subprocess.TimeoutExpired):
            self.processes[host].wait(STOP_SECONDS)
        host.kill()

    def kill(self):
        for host in self.hosts:
            host.kill()

    def rolling_restart(self):
        for host in self.hosts:
            self.stop_server(host)
            self.start()

    @contextmanager
    def failed_over(self, leader):
        """Cut the leader's power. At the end it rejoins the cluster."""
        leader.power_off()
        yield
        leader.power_on()
        self.start()

    @contextmanager
    def without_power(self):
        """Cut the power of all hosts at the same instant."""
        with self._paused():
            for host in self.hosts:
                host.power_off()
        yield

        for host in self.hosts:
            host.power_on()
        self.start()

    @contextmanager
    def full_disks(self):
        """Fill every disk. At the end, free the space and start the servers that have crashed."""
        with ExitStack() as stack:
            for host in self.data_hosts:
                stack.enter_context(host.disk.full())
            yield
        self.start()

    def snapshot(self):
        """Take a crash-consistent snapshot of all disks at the same instant."""
        with self._paused():
            for host in self.data_hosts:
                host.disk.snapshot()

    def restore(self):
        """Replace the data of the killed servers with the snapshot."""
        for host in self.data_hosts:
            host.disk.restore()

    def wipe(self):
        """Delete the data of the killed servers."""
        for host in self.data_hosts:
            host.disk.wipe()

    @contextmanager
    def _paused(self):
        with ExitStack() as stack:
            for host in self.hosts:
                stack.enter_context(host.paused())
            yield

    def _supervise(self):
        for host in self.hosts:
            self.start_server(host)
        return self.is_healthy()
