"""A NATS JetStream cluster."""

import json
from collections import Counter
from contextlib import ExitStack, contextmanager
from http.client import HTTPConnection, HTTPException

from tests.support.installing import program
from tests.system.chaos.clusters.base import Cluster
from tests.system.chaos.infrastructure.commands import wait_for

MONITORING_PORT = 8222


class Nats(Cluster):
    title = "NATS"
    description = "NATS 2.15, three servers with `sync_interval: always`. They are restarted after a full disk."
    not_applicable = {  # noqa: RUF012
        "broker-clock": "NATS is a Go program, which does not read the clock through the C library.",
    }

    def __init__(self, network):
        super().__init__(network, [network.add_host(f"nats-{number}", disk_megabytes=512) for number in (1, 2, 3)])

    @property
    def url(self):
        servers = ",".join(host.name for host in self.hosts)
        return f"nats://{servers}?monitoring_port={MONITORING_PORT}"

    def launch(self, host):
        routes = ", ".join(f'"nats://{peer.address}:6222"' for peer in self.hosts)
        (host.folder / "nats.conf").write_text(f"""
            server_name: "{host.name}"
            listen: "{host.address}:4222"
            http: "{host.address}:{MONITORING_PORT}"
            jetstream {{ store_dir: "{host.disk.path}", sync_interval: always }}
            cluster {{ name: chaos, listen: "{host.address}:6222", routes: [{routes}] }}
        """)
        return host.start(program("nats-server", "nats"), "-c", "nats.conf")

    def is_healthy(self):
        return all(_monitoring_page(host, "/healthz") for host in self.hosts)

    def leader(self):
        page = wait_for(lambda: _monitoring_page(self.hosts[0], "/jsz?streams=true"), "the list of streams")
        streams = [stream for account in page["account_details"] for stream in account["stream_detail"]]
        leaders = Counter(stream["cluster"].get("leader") for stream in streams)
        return max(self.hosts, key=lambda host: leaders[host.name])

    @contextmanager
    def full_disks(self):
        """A server switches JetStream off when a write fails, so the operator restarts it after freeing space."""
        with ExitStack() as stack:
            for host in self.hosts:
                stack.enter_context(host.disk.full())
            yield

        for host in self.hosts:
            self.stop_server(host)
        self.start()


def _monitoring_page(host, path):
    connection = HTTPConnection(host.address, MONITORING_PORT, timeout=5)
    try:
        connection.request("GET", path)
        response = connection.getresponse()
        return json.load(response) if response.status == 200 else None
    except OSError, HTTPException:
        return None
    finally:
        connection.close()
