"""Liveness means that event loops run. Readiness means that work makes progress."""

from __future__ import annotations

import os
import re
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path

import anyio
import httpx
import pytest

from reliamq import Backoff, DeadLetter, Reliamq, RetryAfter, Settings
from reliamq.asgi import Monitor
from reliamq.spi import ConfigurationError
from reliamq.telemetry.health import LIVENESS_TIMEOUT, STALL_TIMEOUT
from tests.core.monitoring.conftest import TARGET, RunningCommand, Service
from tests.core.monitoring.service import Job
from tests.support.broker_app import Broker
from tests.support.local_app import working
from tests.support.memory_log import MemoryBroker
from tests.support.servers.closed_port import CLOSED_ADDRESS
from tests.support.servers.cluster import Cluster
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually, wait_until


@pytest.mark.soak
def test_a_blocking_startup_is_live_and_a_blocking_first_handler_is_not(service: Service) -> None:
    for name in ("stuck", "loading"):
        (service.folder / name).touch()
    service.publish(Job(number=1, action="block"))
    with service.running("run", "--health", "0") as run:
        wait_until(lambda: "it is loading" in run.log.read_text())
        time.sleep(LIVENESS_TIMEOUT + 2)
        assert (run.passes("/livez"), run.passes("/readyz")) == (True, False)
        (service.folder / "loading").unlink()
        wait_until(lambda: not run.passes("/livez"))
        assert service.started() == [1]


@pytest.mark.soak
def test_a_suspended_worker_process_is_not_live(service: Service) -> None:
    with service.running("run", "--health", "0") as run:
        wait_until(lambda: run.passes("/readyz"))
        os.kill(run.workers[0], signal.SIGSTOP)
        try:
            wait_until(lambda: "worker 1: it has sent no heartbeat" in run.get("/livez").text)
        finally:
            os.kill(run.workers[0], signal.SIGCONT)
        wait_until(lambda: run.passes("/livez"))


@pytest.mark.full
def test_a_blocked_event_loop_is_not_live_and_a_long_handler_is(service: Service) -> None:
    (service.folder / "stuck").touch()
    service.publish(Job(number=1, action="hang"))
    with service.running("run", "--health", "0", "--health-file", "health") as run:
        wait_until(lambda: run.passes("/readyz") and service.started() == [1])
        wait_until(lambda: service.reliamq("health", "health", "--ready").returncode == 0)
        assert (run.get("/livez").text, service.reliamq("health", "health").stdout) == ("ok\n", "ok\n")

        service.publish(Job(number=2, action="block"))
        wait_until(lambda: not run.passes("/livez"))
        assert re.match(r"worker 1: its event loop has not run for \d\d", run.get("/livez").text)
        assert not run.passes("/readyz")
        wait_until(lambda: service.reliamq("health", "health").returncode == 1)

        (service.folder / "stuck").unlink()
        wait_until(lambda: run.passes("/livez") and run.passes("/readyz"))
        assert len(run.workers) == 1


@pytest.mark.full
def test_a_worker_is_not_ready_during_a_restart_or_a_shutdown(
    service: Service,
) -> None:
    (service.folder / "stuck").touch()
    service.publish()
    with service.running("run", "--health", "0") as run:
        wait_until(lambda: run.passes("/readyz"))
        (service.folder / "loading").touch()  # keeps the replacement from becoming ready
        os.kill(run.workers[0], signal.SIGKILL)
        wait_until(lambda: not run.passes("/readyz"))
        assert run.passes("/livez")
        (service.folder / "loading").unlink()
        wait_until(lambda: run.passes("/readyz"))

        service.publish(Job(number=1, action="hang"))
        wait_until(lambda: service.started() == [1])
        run.process.send_signal(signal.SIGTERM)
        wait_until(lambda: "it is stopping" in run.get("/readyz").text)
        assert run.passes("/livez")
        (service.folder / "stuck").unlink()
        assert run.process.wait(TIMEOUT_SECONDS) == 0


@pytest.mark.full
def test_a_relay_with_an_unreachable_broker_is_live_and_reports_its_backlog(service: Service, tmp_path: Path) -> None:
    service.publish()
    service.add(Job(number=1))
    disconnected = Service(tmp_path, f"redis://:hush@{CLOSED_ADDRESS}")
    with disconnected.running("relay", "--health", "0", "--metrics", "0") as relay:
        wait_until(lambda: "the broker: it does not answer" in relay.get("/readyz").text)
        wait_until(lambda: relay.metric("reliamq_outbox_waiting") == 1)

        assert (relay.passes("/livez"), relay.metric("reliamq_broker_up")) == (True, 0)
        assert relay.metric("reliamq_group_unfinished") is None
        assert "hush" not in relay.get("/readyz").text + relay.log.read_text()


@contextmanager
def stopped(cluster: Cluster) -> Iterator[None]:
    for server in cluster.servers:
        server.kill()
    try:
        yield
    finally:
        cluster.start()
        cluster.wait_until_healthy()


@pytest.mark.soak
def test_a_process_is_live_but_not_ready_during_a_broker_outage(
    broker: Broker, topic: str, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    service = Service(tmp_path, broker.url_with(partitions=2), topic, durability=broker.durability)
    service.publish()

    def readiness(*commands: RunningCommand) -> set[bool]:
        assert all(command.passes("/livez") for command in commands)
        return {command.passes("/readyz") for command in commands}

    with service.running("run", "--health", "0") as run, service.running("relay", "--health", "0") as relay:
        wait_until(lambda: readiness(run, relay) == {True}, 180)  # includes starting and auditing the broker
        with stopped(request.getfixturevalue(broker.name)):
            wait_until(lambda: readiness(run, relay) == {False})
            for _ in range(15):
                assert readiness(run, relay) == {False}
                time.sleep(1)
        wait_until(lambda: readiness(run, relay) == {True}, 180)
        service.add(Job(number=1))
        wait_until(lambda: 1 in service.started(), 120)
        assert len(run.workers) == 1


@pytest.mark.soak
@pytest.mark.timeout(900)
def test_a_handler_of_ten_minutes_is_live_and_ready_all_the_time(service: Service) -> None:
    (service.folder / "stuck").touch()
    service.publish(Job(number=1, action="hang"))
    with service.running("run", "--health", "0") as run:
        wait_until(lambda: run.passes("/readyz") and service.started() == [1])
        for _ in range(120):
            assert (run.passes("/livez"), service.started()) == (True, [1])
            assert run.passes("/readyz"), run.get("/readyz").text
            time.sleep(5)


@pytest.mark.full
@pytest.mark.usefixtures("virtual_time")
@pytest.mark.anyio
@pytest.mark.parametrize("error", [KeyError, DeadLetter])
async def test_a_worker_whose_messages_all_fail_is_not_ready_until_one_succeeds(
    tmp_path: Path, error: type[Exception]
) -> None:
    app = Reliamq(Settings(broker=f"embedded:///{tmp_path}/broker.db"))
    failing = [True]
    jobs = app.topic("jobs", Job)
    pause = timedelta(seconds=2)
    retry = Backoff(attempts=10_000, first=pause, ceiling=pause)

    @app.handler(jobs, group="g", effects="repeatable", timeout=timedelta(seconds=1), retry=retry)
    async def work(job: Job) -> None:
        if failing:
            raise error("no")

    transport = httpx.ASGITransport(Monitor(app, metrics=False))
    async with httpx.AsyncClient(transport=transport, base_url="http://service/below/any/path") as client:
        assert (await client.get("/readyz")).text == "nothing has started yet\n"
        async with working(app):
            await eventually(lambda: app.health().ready)
            for _ in range(int(STALL_TIMEOUT / 2) + 3):
                await jobs.publish(Job(number=1))
                await anyio.sleep(2)
            assert "messages are pending, but none was finished for" in (await client.get("/readyz")).text
            assert (await client.get("/livez/")).status_code == 200
            failing.clear()
            await jobs.publish(Job(number=2))
            await eventually(lambda: app.health().ready)
        assert (await client.get("/readyz")).text == "topic 'jobs', group 'g': it has stopped [stopped]\n"
        assert [(await client.get("/metrics")).status_code, (await client.post("/livez")).status_code] == [404, 405]


@pytest.mark.usefixtures("virtual_time")
@pytest.mark.anyio
@pytest.mark.parametrize(
    ("error", "first_delay", "is_ready"),
    [(KeyError(), 1, False), (KeyError(), 600, True), (RetryAfter(timedelta(seconds=20)), 1, True)],
)
async def test_the_time_between_retries_counts_against_readiness_unless_it_is_planned(
    error: Exception, first_delay: int, is_ready: bool
) -> None:
    app = Reliamq(Settings(), backend=MemoryBroker().backend())
    jobs = app.topic("jobs", Job)
    retry = Backoff(first=timedelta(seconds=first_delay))

    @app.handler(jobs, group="g", effects="repeatable", retry=retry)
    async def work(job: Job) -> None:
        if job.number == 1:
            raise error

    async with working(app):
        await eventually(lambda: app.health().ready)
        await jobs.publish(Job(number=1))
        await anyio.sleep(STALL_TIMEOUT + 60 + 3)  # the default timeout of a handler is a minute
        assert app.health().ready == is_ready

        await anyio.sleep(70)  # the message has had its last attempt
        assert app.health().ready


@pytest.mark.anyio
async def test_a_worker_that_has_failed_is_not_ready_although_the_application_is_open(tmp_path: Path) -> None:
    app = Reliamq(Settings(broker=f"embedded:///{tmp_path}/broker.db"))
    app.provide(Path, lambda: "no path")
    app.handler(app.topic("jobs", Job), group="g", effects="repeatable")(needs_a_path)

    async with app:
        with pytest.raises(ConfigurationError):
            await app.run_worker(anyio.Event())

        (reason,) = app.health().not_ready
        assert reason == "the worker: its startup has failed in the step 'providers' [startup-failed]"


async def needs_a_path(job: Job, path: Path) -> None:
    raise AssertionError("it never runs")


def test_a_probe_imports_few_modules_and_reports_why_it_fails(tmp_path: Path) -> None:
    program = (
        "import sys\npreloaded = set(sys.modules)\nfrom reliamq.cli.main import main\ntry:\n    main()\nfinally:\n"
        "    imported = sorted(set(sys.modules) - preloaded)\n"
        "    print(*(name for name in imported if name.startswith(('reliamq', 'typer', 'json'))), file=sys.stderr)"
    )

    def probe(file: Path) -> subprocess.CompletedProcess[str]:
        return subprocess.run([sys.executable, "-c", program, "health", file], capture_output=True, text=True)

    (tmp_path / "old").write_text("reliamq health\n")
    os.utime(tmp_path / "old", (0, time.time() - 6000))
    (tmp_path / "other").write_bytes(b"\xff\xfe garbage")
    done = [probe(tmp_path / name) for name in ("missing", "old", "other", ".")]

    assert [result.returncode for result in done] == [1] * 4
    for result, reason in zip(
        done, ["No such file", r"last written 6\d\d\d", "is not a health file", "is not a health file"], strict=True
    ):
        assert re.search(reason, result.stdout)
    assert done[0].stderr.split() == [
        "reliamq",
        "reliamq.cli",
        "reliamq.cli.main",
        "reliamq.cli.probe",
        "reliamq.cli.process_one",
    ]


@pytest.mark.full
@pytest.mark.parametrize("command", ["run", "relay"])
def test_an_unusable_port_or_health_file_fails_the_startup(service: Service, command: str) -> None:
    (service.folder / "mine").write_text("precious")
    with socket.create_server(("127.0.0.1", 0)) as taken:
        errors = {
            f"--health={taken.getsockname()[1]}": "cannot listen on 127.0.0.1:",
            "--metrics=70000": "--metrics 70000: must be a port",
            "--health=http": "--health http: must be a port",
            "--health-file=no/such/folder": "--health-file no/such/folder: No such file",
            "--health-file=mine": "is not a health file; it was left unchanged",
        }
        for option, reason in errors.items():
            done = service.reliamq(command, TARGET, option)
            assert (done.returncode, reason in done.stderr) == (2, True), done.stderr
    assert (service.folder / "mine").read_text() == "precious"
