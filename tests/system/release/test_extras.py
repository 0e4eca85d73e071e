"""Each backend works with only its own extra, from the source distribution, and with unpinned dependencies."""

import subprocess
import sys

import pytest

from tests import ROOT
from tests.system.migration.brokers import run_broker

pytestmark = [pytest.mark.soak, pytest.mark.timeout(900)]

UV = [sys.executable, "-m", "uv", "--quiet"]


@pytest.fixture(scope="module")
def sdist(tmp_path_factory):
    folder = tmp_path_factory.mktemp("dist")
    subprocess.run([*UV, "build", "--sdist", "--out-dir", folder, ROOT], check=True)
    (archive,) = folder.glob("*.tar.gz")
    return archive


@pytest.mark.parametrize("extra", ["kafka", "rabbitmq", "redis", "nats", "postgresql"])
def test_the_proof_passes_with_only_the_extra_of_the_broker(extra, sdist, tmp_path, monkeypatch):
    monkeypatch.delenv("PYTHONPATH", raising=False)
    venv = tmp_path / "venv"
    subprocess.run([*UV, "venv", "--python", sys.executable, venv], cwd=tmp_path, check=True)
    requirement = f"reliamq[{extra}] @ {sdist.as_uri()}"
    subprocess.run([*UV, "pip", "install", "--python", venv, requirement], cwd=tmp_path, check=True)

    with run_broker(extra) as broker:
        monkeypatch.setenv("RELIAMQ_DURABILITY", broker.durability)
        subprocess.run([venv / "bin" / "reliamq", "prove", "--broker", broker.url], cwd=tmp_path, check=True)
