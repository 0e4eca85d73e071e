"""Connects hosts through a router that can drop their packets.

The router is the sandbox's own namespace, where the suite runs. So the suite reaches every host during a partition.
The addresses are from 192.0.2.0/24, which is reserved for documentation and routed nowhere.
"""

import itertools
from collections import Counter
from contextlib import contextmanager
from pathlib import Path

from tests.system.chaos.infrastructure.commands import execute
from tests.system.chaos.infrastructure.host import ROUTER, Host
from tests.system.chaos.infrastructure.sandbox import SCRATCH

_ROUTING = f"""
    link set dev lo up
    address add {ROUTER}/32 dev lo
    route add blackhole 192.0.2.0/24
"""


class Network:
    """There is one for each sandbox."""

    def __init__(self):
        self.hosts = []
        self._addresses = (f"192.0.2.{number}" for number in itertools.count(10))
        self._blocked = Counter()

        execute("ip", "-batch", "-", input=_ROUTING)
        Path("/proc/sys/net/ipv4/ip_forward").write_text("1")
        self._apply()

    def add_host(self, name, *, disk_megabytes=0):
        host = Host(name, self.add_name(name), SCRATCH / name, disk_megabytes)
        self.hosts.append(host)
        return host

    def add_name(self, name):
        """Return a new address, to which ``name`` resolves on all hosts."""
        address = next(self._addresses)
        with (SCRATCH / "hosts").open("a") as file:
            file.write(f"{address} {name}\n")
        return address

    def route(self, address, host):
        """Move a virtual address to a host."""
        host.run("ip", "address", "replace", f"{address}/32", "dev", "eth0")
        execute("ip", "route", "replace", address, "dev", host.name, "src", ROUTER)

    @contextmanager
    def dropping(self, sources, destinations):
        """Silently drop the packets in one direction."""
        links = Counter(itertools.product(sources, destinations))
        self._blocked += links
        self._apply()
        try:
            yield
        finally:
            self._blocked -= links
            self._apply()

    @contextmanager
    def partitioned(self, one_side, other_side):
        """Silently drop the packets in both directions."""
        with self.dropping(one_side, other_side), self.dropping(other_side, one_side):
            yield

    def _apply(self):
        rules = "\n".join(f'iifname "{source}" oifname "{destination}" drop' for source, destination in self._blocked)
        ruleset = f"""
            table inet chaos
            flush table inet chaos
            table inet chaos {{
                chain forward {{
                    type filter hook forward priority 0
                    {rules}
                }}
            }}
        """
        execute("nft", "-f", "-", input=ruleset)
