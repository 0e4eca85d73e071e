"""The connections of a Django worker use the backend's credentials, and follow the primary."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from tests.core.database.conftest import PORTS, query
from tests.integrations.django_project.project import Project
from tests.integrations.django_project.test_kills import assert_exactly_once, place_orders
from tests.support.servers.cluster import free_ports
from tests.support.servers.postgresql import run_postgresql
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.full("postgresql"), pytest.mark.xdist_group("own databases")]

ROTATING_BACKEND = """
from pathlib import Path

from django.db.backends.postgresql import base


class DatabaseWrapper(base.DatabaseWrapper):
    def get_connection_params(self):
        parameters = super().get_connection_params()
        parameters["password"] = Path(parameters.pop("token_file")).read_text()
        return parameters
"""

FAILOVER = """
import anyio
import psycopg
from asgiref.sync import sync_to_async
from datetime import timedelta
from django.db import Error, connection
from reliamq.django import app
from reliamq.django.connections import with_fresh_connections
from reliamq.django.guard import open_guard
from reliamq.spi import EffectBusy, ProcessedId


def make_primary(port, is_primary):
    with psycopg.connect(host="127.0.0.1", port=port, user="postgres", autocommit=True) as server:
        server.execute(f"ALTER SYSTEM SET default_transaction_read_only = {{not is_primary}}")
        server.execute("SELECT pg_reload_conf()")
        while server.execute("SHOW transaction_read_only").fetchone()[0] != ("off" if is_primary else "on"):
            pass

    # The postmaster signals its sessions one by one, and accepts a new connection only after the last one.
    psycopg.connect(host="127.0.0.1", port=port, user="postgres").close()


def write(*_):
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO testapp_note (text) VALUES ('')")
        cursor.execute("SELECT inet_server_port(), current_setting('tcp_keepalives_idle')")
        used.append(cursor.fetchone())


async def main():
    async with open_guard(app.settings, "default", timedelta(seconds=60)) as guard:
        kinds = {{
            "transaction": lambda: guard.apply_in_thread(ProcessedId("t", "g", "k", str(len(used))), write),
            "plain": lambda: anyio.to_thread.run_sync(with_fresh_connections(write)),
            "async": with_fresh_connections(write_async),
        }}
        new, old = {second}, {first}
        for kind in ("transaction", "transaction", "plain", "async"):
            make_primary(old, False)
            make_primary(new, True)
            used.append(None)
            for attempt in range(5):
                try:
                    await kinds[kind]()
                    break
                except (EffectBusy, Error):
                    pass
            assert used[-1] and used[-1][0] == new, (kind, used)
            assert kind != "transaction" or used[-1][1] == "10", used
            new, old = old, new


async def write_async():
    await sync_to_async(write)()


used = []
anyio.run(main)
"""


def test_a_worker_leaves_a_demoted_primary_although_its_connections_are_pooled(tmp_path: Path) -> None:
    first, second = free_ports(2, PORTS)
    with run_postgresql(port=first) as first_server, run_postgresql(port=second) as second_server:
        project = Project(tmp_path / "project", Path(sys.executable), first_server.url("postgres"))
        project.manage("migrate", "--run-syncdb")
        project.configure(f"DATABASES['default']['PORT'] = {second_server.port}")
        project.manage("migrate", "--run-syncdb")
        pool = {"min_size": 1, "max_size": 1}
        entry = {"HOST": "127.0.0.1,127.0.0.1", "PORT": f"{first},{second}", "OPTIONS": {"pool": pool}}
        project.configure(f"DATABASES['default'] |= {entry}")
        (project.folder / "failover.py").write_text(FAILOVER.format(first=first, second=second))

        project.manage("shell", "--command", "import failover")


def test_every_connection_gets_its_credentials_from_the_backend(tmp_path: Path) -> None:
    token = tmp_path / "token"
    with run_postgresql(port=free_ports(1, PORTS)[0], access="host all shop all scram-sha-256") as server:
        url = server.url("postgres")
        query(url, "CREATE ROLE shop LOGIN SUPERUSER PASSWORD 'first'")
        token.write_text("first")
        project = Project(tmp_path / "project", Path(sys.executable), url)
        (project.folder / "rotating").mkdir()
        (project.folder / "rotating" / "base.py").write_text(ROTATING_BACKEND)
        entry = {"ENGINE": "rotating", "USER": "shop", "OPTIONS": {"token_file": str(token)}}
        project.configure(f"DATABASES['default'] |= {entry}", "RELIAMQ['relay'] = {'listen': True}")
        place_orders(project, 1, crashes={})
        # This finds only new listeners, because the last query of an idle one is its liveness probe
        listeners = "SELECT pid FROM pg_stat_activity WHERE query LIKE 'LISTEN%'"

        with project.running("reliamq", "relay"), project.running("reliamq", "run"):
            before = wait_until(lambda: query(url, listeners))
            assert_exactly_once(project, 1)

            query(url, "ALTER ROLE shop PASSWORD 'second'")
            token.write_text("second")
            query(url, "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'shop'")
            wait_until(lambda: set(query(url, listeners)) - set(before))

            place_orders(project, 1, crashes={})
            wait_until(lambda: len(query(url, "SELECT 1 FROM testapp_note")) == 2)
