"""A relay reports a database that stops responding without closing the connection."""

import anyio
import pytest

from reliamq import Reliamq, Settings
from tests.support.servers.cluster import free_ports
from tests.support.servers.postgresql import PORTS, run_postgresql
from tests.support.servers.proxy import Proxy
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.full("postgresql")]


async def test_the_relay_is_not_ready_and_names_the_database(tmp_path, caplog, monkeypatch):
    monkeypatch.setattr("reliamq.outbox.relay.SILENT_DATABASE_SECONDS", 0.5)
    server_port, proxy_port = free_ports(2, PORTS)

    with run_postgresql(port=server_port) as server, Proxy(proxy_port, server_port) as proxy:
        app = Reliamq(Settings(broker=f"embedded:///{tmp_path}/broker.db", database=server.url("postgres", proxy_port)))
        stop = anyio.Event()

        async with app, anyio.create_task_group() as tasks:
            tasks.start_soon(app.run_relay, stop)
            await eventually(lambda: app.health().started and app.health().ready)

            proxy.blackhole()
            await eventually(lambda: "the database does not answer" in str(app.health().not_ready))
            assert app.health().live
            assert "the database has not answered" in caplog.text

            proxy.refuse()
            proxy.heal()
            await eventually(lambda: app.health().ready)
            stop.set()
