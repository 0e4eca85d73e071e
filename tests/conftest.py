"""Configures the test run, and loads the fixtures that every test may use."""

import logging
import os
import shutil
import signal
import tempfile
import tomllib
from contextlib import ExitStack, suppress
from pathlib import Path

import psutil
import pytest
from hypothesis import HealthCheck, settings

from reliamq.settings.sources import PyprojectFile
from reliamq_embedded.audit import check_file_system
from tests import ROOT
from tests.support.run import run_folder, supervised_run

pytest_plugins = [
    "reliamq.testing.plugin",
    "tests.support.affected.plugin",
    "tests.support.collection",
    "tests.support.fixtures.databases",
    "tests.support.fixtures.kafka",
    "tests.support.fixtures.nats",
    "tests.support.fixtures.postgresql",
    "tests.support.fixtures.rabbitmq",
    "tests.support.fixtures.redis",
    "tests.support.fixtures.services",
    "tests.support.shared_collection",
    "tests.support.statement_cache",
    "tests.support.virtual_time",
]

SERVER_LOGS = ROOT / "build" / "server-logs"

# Examples have no deadline, because the machine may be busy. They are the same in every run, except in `make soak`.
settings.register_profile(
    "reliamq", deadline=None, suppress_health_check=[HealthCheck.too_slow], derandomize="TESTS_EFFORT" not in os.environ
)
settings.load_profile("reliamq")


def pytest_configure(config: pytest.Config) -> None:
    _isolate_cloud_clients()
    _accept_interrupts()
    _keep_temporary_files_on_disk()
    if config.getoption("--tier") in ("check", "test"):
        _schedule_as_batch()

    if run_folder() is None:  # the workers of xdist inherit the run
        stack = ExitStack()
        config.add_cleanup(stack.close)
        stack.enter_context(supervised_run())


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, exitstatus: int) -> None:
    """Keep the logs of the shared servers if a test failed."""
    servers = run_folder() / "servers"
    logs = [log for log in (*servers.glob("*/log"), *servers.glob("*/*/log")) if log.is_file()]
    if exitstatus == pytest.ExitCode.TESTS_FAILED and logs:
        SERVER_LOGS.mkdir(parents=True, exist_ok=True)
        for log in logs:
            shutil.copyfile(log, SERVER_LOGS / ".".join(log.relative_to(servers).parts))
        terminalreporter.write_line(f"The servers' logs are in {SERVER_LOGS}")


def _isolate_cloud_clients() -> None:
    """Keep cloud clients away from the developer's accounts and endpoints, and from metadata services."""
    for name in [name for name in os.environ if name.startswith(("AWS_", "AZURE_", "GOOGLE_"))]:
        del os.environ[name]
    os.environ.update(AWS_CONFIG_FILE=os.devnull, AWS_SHARED_CREDENTIALS_FILE=os.devnull)
    os.environ["AWS_EC2_METADATA_DISABLED"] = "true"


def _keep_temporary_files_on_disk() -> None:
    """Avoid a `/tmp` in memory, which many Linux distributions have, and which the embedded broker's audit rejects."""
    in_memory = [mount.mountpoint for mount in psutil.disk_partitions(all=True) if mount.fstype == "tmpfs"]
    if any(map(Path(tempfile.gettempdir()).is_relative_to, in_memory)):
        os.environ["TMPDIR"] = "/var/tmp"  # noqa: S108
        tempfile.tempdir = None


def _schedule_as_batch() -> None:
    """On Linux, keep a woken thread from preempting the one that holds the GIL. Child processes inherit this."""
    if hasattr(os, "SCHED_BATCH"):
        with suppress(OSError):  # some sandboxes have only the default policy
            os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))


def _accept_interrupts() -> None:
    """Let tests interrupt their programs. A shell ignores SIGINT in background jobs, and children inherit that."""
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.fixture(scope="session", autouse=True)
def _temporary_root_for_nested_pytest(tmp_path_factory: pytest.TempPathFactory) -> None:
    """Give the pytest processes that tests start their own root for temporary folders.

    Before it exits, pytest deletes the folders of earlier runs in its root. Those of this suite are large, so a test
    that waits for a nested pytest could time out.
    """
    os.environ["PYTEST_DEBUG_TEMPROOT"] = str(tmp_path_factory.mktemp("nested"))


@pytest.fixture(scope="session", autouse=True)
def _mount_table_outside_linux(tmp_path_factory: pytest.TempPathFactory) -> None:
    """Let tests expect an empty audit of the embedded broker, which without `/proc` reports an unknown file system."""
    (mounts,) = check_file_system.__defaults__
    if not mounts.exists():
        mounts = tmp_path_factory.mktemp("proc") / "mounts"
        mounts.write_text("/dev/disk / ext4 rw 0 0\n")
        check_file_system.__defaults__ = (mounts,)


@pytest.fixture(scope="session", autouse=True)
def _without_recovery_warning() -> None:
    """Let tests with default settings expect no warning. Those of the warning itself lower the level again."""
    logging.getLogger("reliamq.recovery").setLevel(logging.ERROR)


@pytest.fixture(scope="session", autouse=True)
def _own_pyproject_parsed_once() -> None:
    """Keep each `Settings()` from parsing the repository's long `pyproject.toml` again, which doubles its cost."""
    read = PyprojectFile._read_file
    own_path = ROOT / "pyproject.toml"
    own_document = tomllib.loads(own_path.read_text("utf-8"))
    PyprojectFile._read_file = lambda self, path: own_document if path == own_path else read(self, path)


@pytest.fixture(scope="session")
def anyio_backend() -> str:
    """The event loop that reliamq runs on."""
    return "asyncio"


@pytest.fixture
def _short_extended_lease(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a hold of a topic begin sooner."""
    from tests.support.leases import shorten_extended_lease

    shorten_extended_lease(monkeypatch)


@pytest.fixture
def _unhurried_history(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make startup and shutdown wait for the history rows, which they give up on after a few seconds under load."""
    for name in ("history.recording.jobs.STARTUP", "history.recording.buffer.SHUTDOWN", "maintenance.runner.SHUTDOWN"):
        monkeypatch.setattr(f"reliamq.{name}_TIMEOUT_SECONDS", 60.0)
