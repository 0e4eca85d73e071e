"""The installer uses the `PATH` on request, reports a failure once, and never uses a partial installation."""

import os
import subprocess
import sys

import pytest

from tests import ROOT
from tests.support.installing import InstallationError, installed, program, system_program
from tests.support.selection import TIER_VARIABLE
from tests.support.servers.closed_port import CLOSED_ADDRESS


@pytest.fixture(autouse=True)
def _empty_cache(tmp_path, monkeypatch):
    monkeypatch.setattr("tests.support.installing.cache.CACHE", tmp_path)
    monkeypatch.setenv("TESTS_CACHE", str(tmp_path))
    monkeypatch.setenv(TIER_VARIABLE, "test")
    monkeypatch.delenv("FROM_PATH", raising=False)


def test_a_failed_download_gives_one_error_with_the_cause():
    environment = os.environ | {"TESTS_CONDA_MIRROR": f"http://{CLOSED_ADDRESS}/mirror", "NO_PROXY": "127.0.0.1"}

    command = [sys.executable, "-m", "tests.support.installing"]
    result = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True)

    assert result.returncode == 1
    assert result.stderr.count("error: cannot install") == 1
    assert CLOSED_ADDRESS in result.stderr
    assert "Traceback" not in result.stderr


def test_an_interrupted_installation_is_repeated_and_a_complete_one_is_reused():
    def interrupt(folder):
        (folder / "partial").touch()
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        installed("server", interrupt)
    installed("server", lambda folder: (folder / "second").touch())
    result = installed("server", lambda folder: (folder / "third").touch())

    assert [file.name for file in result.glob("[a-z]*")] == ["second"]


def test_a_listed_package_is_taken_from_the_path(tmp_path, monkeypatch):
    (tmp_path / "redis-server").touch(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("FROM_PATH", "redis, java")

    assert program("redis-server", "redis") == str(tmp_path / "redis-server")
    with pytest.raises(InstallationError, match="'mvn' is not on the PATH"):
        program("mvn", "java")


def test_an_unknown_package_name_is_refused(monkeypatch):
    monkeypatch.setenv("FROM_PATH", "postgres")

    with pytest.raises(InstallationError, match=r"unknown name 'postgres'.* postgresql,"):
        program("postgres", "postgresql")


def test_make_test_refuses_a_system_program_even_if_it_is_installed():
    with pytest.raises(RuntimeError, match=r"pytest\.mark\.full"):
        system_program("sh", "dash")
