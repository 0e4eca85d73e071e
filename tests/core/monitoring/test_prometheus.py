"""A real Prometheus scrapes workers and relay, and runs the alerts and the dashboard of the folder `monitoring`."""

from __future__ import annotations

import json
import os
import random
import re
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from itertools import pairwise
from pathlib import Path
from typing import Any

import anyio
import httpx
import psutil
import pytest
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import Reliamq, Settings, outbox
from reliamq.settings import OutboxSettings
from reliamq.telemetry.names import METRICS
from tests import ROOT
from tests.core.monitoring.conftest import RunningCommand, Service
from tests.core.monitoring.service import Job
from tests.support.installing import system_program
from tests.support.servers.cluster import free_ports
from tests.support.tenants import sql
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import wait_until

ALERTS = ROOT / "monitoring" / "alerts.yml"
DASHBOARD = ROOT / "monitoring" / "dashboard.json"
PORTS = range(10_000, 11_000)
DONE = 'sum(reliamq_deliveries_total{reliamq_outcome="done"})'


class Prometheus:
    def __init__(self, port: int) -> None:
        self._url = f"http://127.0.0.1:{port}/api/v1"

    def get(self, path: str, **parameters: str) -> Any:
        url = f"{self._url}/{path}"
        response = httpx.get(url, params=parameters, trust_env=False, verify=False, timeout=TIMEOUT_SECONDS)  # noqa: S501  # no TLS
        assert response.status_code == 200, response.text
        return response.json()["data"]

    def is_ready(self) -> bool:
        with suppress(httpx.TransportError, AssertionError):
            return bool(self.get("query", query="1"))
        return False

    def values(self, query: str) -> list[float]:
        return [float(sample["value"][1]) for sample in self.get("query", query=query)["result"]]

    def firing(self) -> set[str]:
        return {alert["labels"]["alertname"] for alert in self.get("alerts")["alerts"] if alert["state"] == "firing"}

    def histories(self, job: str) -> list[list[float]]:
        """Return the time series of each counter and histogram of a job."""
        found = self.get("query", query=f'{{job="{job}", __name__=~".*_(total|count|bucket|sum)"}}[1h]')["result"]
        return [[float(value) for _, value in series["values"]] for series in found]


@contextmanager
def scraping(folder: Path, **jobs: str) -> Iterator[Prometheus]:
    """Run a Prometheus that scrapes the address of each job."""
    configuration = {
        "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
        "rule_files": [str(ALERTS)],
        "scrape_configs": [
            {"job_name": job, "static_configs": [{"targets": [address]}]} for job, address in jobs.items()
        ],
    }
    (folder / "prometheus.yml").write_text(json.dumps(configuration))
    (port,) = free_ports(1, PORTS)
    options = ["--config.file=prometheus.yml", "--storage.tsdb.path=series", f"--web.listen-address=127.0.0.1:{port}"]
    with (folder / "prometheus.log").open("wb") as log:
        process = subprocess.Popen([system_program("prometheus", "prometheus"), *options], cwd=folder, stderr=log)
    try:
        prometheus = Prometheus(port)
        wait_until(lambda: process.poll() is not None or prometheus.is_ready())
        assert process.poll() is None, (folder / "prometheus.log").read_text()
        yield prometheus
    finally:
        process.kill()
        process.wait()


def queries() -> list[str]:
    """Return the queries of the dashboard and of KEDA, with Grafana's variables substituted."""
    found = [target["expr"] for panel in json.loads(DASHBOARD.read_text())["panels"] for target in panel["targets"]]
    found += re.findall("query: (.*)", (ROOT / "docs" / "operations/deployment.md").read_text("utf-8"))
    return [re.sub(r"\$topic|\$group", ".*", query).replace("$__rate_interval", "1m") for query in found]


@pytest.mark.full("integrations")
def test_prometheus_scrapes_the_counters_loads_the_alerts_and_fills_every_panel(service: Service) -> None:
    service.publish(Job(number=100, action="fail"))
    service.add(*(Job(number=number) for number in range(20)))
    with (
        service.running("run", "--workers", "2", "--metrics", "0") as run,
        service.running("relay", "--metrics", "0") as relay,
        scraping(service.folder, run=run.address, relay=relay.address) as prometheus,
    ):
        wait_until(lambda: prometheus.values(DONE) == [20] and all(map(prometheus.values, queries())))
        wait_until(lambda: prometheus.firing() == {"ReliamqDeadLetters"})
        (group,) = prometheus.get("rules")["groups"]
        assert [rule["health"] for rule in group["rules"]] == ["ok"] * ALERTS.read_text().count("- alert:")
        wait_until(lambda: run.metric("reliamq_findings") == 0)

        wait_until(lambda: run.metric("reliamq_deliveries_total", reliamq_outcome="dead") == 1)
        assert run.metric("reliamq_deliveries_total", reliamq_outcome="retried", reliamq_message_type="Job") == 1
        assert run.metric("reliamq_failures_total", error_type="KeyError") == 2
        assert run.metric("reliamq_effect_delay_seconds_count") == 20
        assert relay.metric("messaging_client_sent_messages_total", reliamq_outcome="confirmed") == 20

        os.kill(run.workers[0], signal.SIGKILL)
        os.kill(run.workers[1], signal.SIGKILL)
        service.add(Job(number=21))
        wait_until(lambda: prometheus.values(DONE) == [21])
        assert run.metric("reliamq_worker_restarts_total") == 2


@pytest.mark.full("integrations")
@pytest.mark.usefixtures("_unhurried_history")
def test_a_message_that_the_broker_has_lost_fires_an_alert(service: Service) -> None:
    service.environment |= {"RELIAMQ_OUTBOX__KEEP": "1h", "RELIAMQ_RECONCILE__EVERY": "1s"}
    app = Reliamq(Settings(**service.settings, outbox=OutboxSettings(keep=timedelta(hours=1))))
    jobs = app.topic("lost", Job)

    @app.handler(jobs, group="books", effects="transaction")
    async def book(job: Job, session: AsyncSession) -> None: ...

    async def lose_a_message() -> None:
        async with app:
            async with app.transaction() as session:
                outbox.add(session, jobs, Job(number=1))
            async with app.outbox_store() as store:  # as if the broker had confirmed it a minute ago
                rows = await store.claim("relay", limit=1, lease=timedelta(minutes=1))
                await store.settle("relay", confirmed=rows, rejected=[])
        await sql(
            service.settings["database"],
            "UPDATE reliamq_outbox_sent SET sent_at = sent_at - 60",
            "UPDATE reliamq_history_group SET first_seen_at = first_seen_at - 60",
        )

    anyio.run(lose_a_message)
    with service.running("run", "--metrics", "0") as run, scraping(service.folder, run=run.address) as prometheus:
        wait_until(lambda: prometheus.firing() == {"ReliamqMessagesMissing"})
        assert run.metric("reliamq_reconcile_missing") == 1
        assert run.metric("reliamq_reconcile_unknown") == 0
        assert 0 < (run.metric("reliamq_reconcile_verified_until_seconds") or 0) < time.time() - 60


def test_alerts_dashboard_and_manual_name_only_metrics_that_exist() -> None:
    known = {metric.in_prometheus for metric in METRICS.values()}
    labels = {"reliamq_outcome", "reliamq_message_type", "messaging_destination_name", "messaging_consumer_group_name"}
    labels |= {"reliamq_broker", "reliamq_tenant", "reliamq_saga", "reliamq_severity"}

    def named(*paths: Path) -> set[str]:
        found = re.findall(r"\b(?:reliamq|messaging)_\w+", "".join(path.read_text("utf-8") for path in paths))
        return {name.removesuffix("_bucket") for name in found} - labels

    pages = [ROOT / "docs" / "operations" / name for name in ("deployment.md", "monitoring.md")]
    assert named(ALERTS, DASHBOARD, *pages) <= known


def live_workers(run: RunningCommand) -> list[psutil.Process]:
    return [child for child in psutil.Process(run.process.pid).children() if child.status() != psutil.STATUS_ZOMBIE]


@pytest.mark.soak
def test_counters_neither_decrease_nor_overcount_while_processes_are_killed(service: Service) -> None:
    service.publish()
    service.environment |= {"RELIAMQ_RELAY__LEASE": "2s", "RELIAMQ_WORKER__LEASE": "3s"}
    generator = random.Random(1)
    added = 0
    port = str(free_ports(1, PORTS)[0])
    with (
        service.running("run", "--workers", "4", "--metrics", "0") as run,
        scraping(service.folder, run=run.address, relay=f"127.0.0.1:{port}") as prometheus,
    ):
        for _ in range(10):
            with service.running("relay", "--metrics", port) as relay:
                wait_until(lambda: "relaying from" in relay.log.read_text())
                for _ in range(4):
                    service.add(*(Job(number=number) for number in range(added, added + 200)))
                    added += 200
                    time.sleep(1)
                wait_until(lambda: len(live_workers(run)) == 4)
                for worker in generator.sample(live_workers(run), 2):
                    worker.kill()
                relay.process.kill()
        with service.running("relay", "--metrics", port):
            wait_until(lambda: len(set(service.started())) == added, 180)
            wait_until(lambda: prometheus.values("max(reliamq_group_unfinished)") == [0])

        wait_until(lambda: prometheus.values("reliamq_worker_restarts_total") == [20])
        assert all(before <= after for series in prometheus.histories("run") for before, after in pairwise(series))
        # A killed worker loses the counts of its last second
        assert added / 2 < prometheus.values(DONE)[0] <= len(service.started())
        sent = prometheus.get("query", query='messaging_client_sent_messages_total{reliamq_outcome="confirmed"}[1h]')
        values = [0, *(float(value) for _, value in sent["result"][0]["values"])]
        # Prometheus treats a lower value as a counter reset
        assert 0 < sum(after - before if after >= before else after for before, after in pairwise(values)) <= added


@pytest.mark.soak
def test_the_alert_for_old_messages_fires_while_a_handler_hangs_and_clears(service: Service) -> None:
    (service.folder / "stuck").touch()
    service.publish(Job(number=1, action="hang"), age=timedelta(seconds=285))
    with (
        service.running("run", "--workers", "4", "--metrics", "0") as run,
        scraping(service.folder, run=run.address) as prometheus,
    ):
        wait_until(lambda: prometheus.firing() == {"ReliamqOldestMessageTooOld"}, 150)
        (service.folder / "stuck").unlink()
        wait_until(lambda: not prometheus.firing())
