"""The commands and manifests of the operations guides work as written."""

from __future__ import annotations

import json
from pathlib import Path

import httpx
import pytest
import typer
import yaml

from reliamq.cli.commands import command
from reliamq.settings import Settings
from reliamq.telemetry import Health
from reliamq.telemetry.pages import health_pages
from tests.support.broker_app import wait_until
from tests.support.docs import (
    commands,
    folder as folder,
    reliamq,
    running,
    titled,
    untitled,
)
from tests.support.servers.cluster import free_ports


def test_the_status_and_the_metrics_of_the_quickstart_are_had_as_their_page_says(folder: Path) -> None:
    *statuses, run, relay = commands("operations/monitoring.md", "reliamq")
    ports = dict(zip(("9100", "9101"), map(str, free_ports(2, range(11_000, 12_000))), strict=True))

    def page(port: str) -> str:
        return httpx.get(f"http://127.0.0.1:{port}/metrics", trust_env=False).text

    run, relay = ([ports.get(word, word) for word in words] for words in (run, relay))
    run[run.index("--workers") + 1] = "1"
    with running(folder, *run) as printed, running(folder, *relay) as relayed:
        wait_until(lambda: "consuming" in printed.read_text() and "relaying" in relayed.read_text())
        wait_until(lambda: all("reliamq_broker_up 1" in page(port) for port in ports.values()))
        table, as_json = (reliamq(folder, *arguments) for arguments in statuses)

    assert table.stdout.split()[:9] == untitled("operations/monitoring.md", "text", "topic").split()[:9]
    assert (as_json.returncode, json.loads(as_json.stdout)["groups"][0]["unfinished"]) == (0, 0)


def test_the_container_for_kubernetes_runs_a_command_whose_probes_are_pages() -> None:
    """Its arguments are read, and nothing is run: it would listen on every address."""
    pod = yaml.safe_load(titled("operations/kubernetes.md", "worker.yaml"))["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    _, name, *arguments = container["command"] + container["args"]

    given = typer.main.get_command(command(name)).make_context(name, arguments).params

    assert given["health"] == given["metrics"] == f"0.0.0.0:{container['ports'][0]['containerPort']}"
    paths = {probe["httpGet"]["path"] for kind, probe in container.items() if kind.endswith("Probe")}
    assert paths == set(health_pages(Health))
    assert pod["terminationGracePeriodSeconds"] == 2 * Settings().worker.stop_deadline.total_seconds() + 15


@pytest.mark.slow
@pytest.mark.parametrize(("number", "code"), [(0, 0), (1, 1)])
def test_a_proof_ends_as_its_page_says(number: int, code: int, tmp_path: Path) -> None:
    done = reliamq(tmp_path, *commands("about/prove.md", "reliamq")[number])

    assert done.returncode == code, done.stdout
