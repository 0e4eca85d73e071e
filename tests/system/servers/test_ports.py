"""A port is allocated to one test server, even while that server is not listening."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests import ROOT
from tests.support.servers.cluster import PORTS_FILE, free_ports
from tests.support.servers.nats import PORTS


def test_a_port_is_not_allocated_twice_in_one_process() -> None:
    (port,) = free_ports(1, PORTS)

    with pytest.raises(RuntimeError, match="fewer than 1 ports are left"):
        free_ports(1, range(port, port + 1))


@pytest.mark.full
def test_a_port_is_not_allocated_to_a_second_process() -> None:
    (port,) = free_ports(1, PORTS)
    script = f"from tests.support.servers.cluster import free_ports; free_ports(1, range({port}, {port + 1}))"

    other = subprocess.run([sys.executable, "-c", script], cwd=ROOT, capture_output=True)

    assert b"fewer than 1 ports are left" in other.stderr


def test_the_ports_of_a_stopped_shared_cluster_are_skipped(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tests.support.servers.cluster.clusters_folder", lambda: tmp_path)
    (tmp_path / "nats").mkdir()
    (tmp_path / "nats" / PORTS_FILE).write_text(str(list(PORTS)))

    with pytest.raises(RuntimeError, match="fewer than 1 ports are left"):
        free_ports(1, PORTS)
