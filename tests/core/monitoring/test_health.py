"""Live means that event loops run.  Ready means that work gets done."""

from __future__ import annotations

import os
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

from reliamq import Backoff, DeadLetter, Reliamq, Settings
from reliamq.asgi import Monitor
from reliamq.spi import ConfigurationError
from reliamq.telemetry.health import LIVENESS_TIMEOUT
from tests.core.monitoring.conftest import TARGET, Running, Service
from tests.core.monitoring.service import Job
from tests.support.broker_app import Broker
from tests.support.local_app import working
from tests.support.servers.closed_port import CLOSED_ADDRESS
from tests.support.servers.cluster import Cluster
from tests.support.waiting import eventually, wait_until


@pytest.mark.soak
def test_a_start_that_blocks_is_live_and_the_very_first_handler_that_blocks_is_not(service: Service) -> None:
    for name in ("stuck", "loading"):
        (service.folder / name).touch()
    service.publish(Job(number=1, does="block"))
    with service.running("run", "--health", "0") as run:
        wait_until(lambda: "it is loading" in run.log.read_text())
        time.sleep(LIVENESS_TIMEOUT + 2)
        assert (run.says("/livez"), run.says("/readyz")) == (True, False)
        (service.folder / "loading").unlink()
        wait_until(lambda: not run.says("/livez"))
        assert service.started() == [1]


@pytest.mark.soak
def test_a_worker_process_that_stands_still_is_not_live(service: Service) -> None:
    with service.running("run", "--health", "0") as run:
        wait_until(lambda: run.says("/readyz"))
        os.kill(run.workers[0], signal.SIGSTOP)
        try:
            wait_until(lambda: "worker 1: it has sent no heartbeat" in run.get("/livez").text)
        finally:
            os.kill(run.workers[0], signal.SIGCONT)
        wait_until(lambda: run.says("/livez"))


def test_a_blocked_event_loop_is_not_live_and_a_long_handler_is(service: Service) -> None:
    (service.folder / "stuck").touch()
    service.publish(Job(number=1, does="hang"))
    with service.running("run", "--health", "0", "--health-file", "health") as run:
        wait_until(lambda: run.says("/readyz") and service.started() == [1])
        wait_until(lambda: service.reliamq("health", "health", "--ready").returncode == 0)
        assert (run.get("/livez").text, service.reliamq("health", "health").stdout) == ("ok\n", "ok\n")

        service.publish(Job(number=2, does="block"))
        wait_until(lambda: not run.says("/livez"))
        assert run.get("/livez").text.startswith("worker 1: its event loop has not run for 1")
        assert not run.says("/readyz")
        wait_until(lambda: service.reliamq("health", "health").returncode == 1)

        (service.folder / "stuck").unlink()
        wait_until(lambda: run.says("/livez") and run.says("/readyz"))
        assert len(run.workers) == 1


def test_a_killed_worker_is_not_ready_until_the_next_has_started_and_neither_is_one_that_stops(
    service: Service,
) -> None:
    (service.folder / "stuck").touch()
    service.publish()
    with service.running("run", "--health", "0") as run:
        wait_until(lambda: run.says("/readyz"))
        os.kill(run.workers[0], signal.SIGKILL)
        wait_until(lambda: not run.says("/readyz"))
        assert run.says("/livez")
        wait_until(lambda: run.says("/readyz"))

        service.publish(Job(number=1, does="hang"))
        wait_until(lambda: service.started() == [1])
        run.process.send_signal(signal.SIGTERM)
        wait_until(lambda: "it is stopping" in run.get("/readyz").text)
        assert run.says("/livez")
        (service.folder / "stuck").unlink()
        assert run.process.wait(60) == 0


def test_a_relay_whose_broker_was_never_there_lives_and_tells_how_much_waits(service: Service, tmp_path: Path) -> None:
    service.publish()
    service.add(Job(number=1))
    away = Service(tmp_path, f"redis://:hush@{CLOSED_ADDRESS}")
    with away.running("relay", "--health", "0", "--metrics", "0") as relay:
        wait_until(lambda: "the broker: it does not answer" in relay.get("/readyz").text)
        wait_until(lambda: relay.number("reliamq_outbox_waiting") == 1)

        assert (relay.says("/livez"), relay.number("reliamq_broker_up")) == (True, 0)
        assert relay.number("reliamq_group_unfinished") is None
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
def test_without_its_broker_a_process_lives_and_is_not_ready_until_it_is_back(
    broker: Broker, topic: str, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    service = Service(tmp_path, broker.url_with(partitions=2), topic)
    service.publish()

    def all_ready(*commands: Running) -> set[bool]:
        assert all(one.says("/livez") for one in commands)
        return {one.says("/readyz") for one in commands}

    with service.running("run", "--health", "0") as run, service.running("relay", "--health", "0") as relay:
        wait_until(lambda: all_ready(run, relay) == {True}, 180)  # includes starting and auditing the broker
        with stopped(request.getfixturevalue(broker.name)):
            wait_until(lambda: all_ready(run, relay) == {False})
            for _ in range(15):
                assert all_ready(run, relay) == {False}
                time.sleep(1)
        wait_until(lambda: all_ready(run, relay) == {True}, 180)
        service.add(Job(number=1))
        wait_until(lambda: 1 in service.started(), 120)
        assert len(run.workers) == 1


@pytest.mark.soak
@pytest.mark.timeout(900)
def test_a_handler_of_ten_minutes_is_live_and_ready_all_the_time(service: Service) -> None:
    (service.folder / "stuck").touch()
    service.environment["RELIAMQ_WORKER__LEASE"] = "30s"
    service.publish(Job(number=1, does="hang"))
    with service.running("run", "--health", "0") as run:
        wait_until(lambda: run.says("/readyz") and service.started() == [1])
        for _ in range(120):
            assert (run.says("/livez"), service.started()) == (True, [1])
            assert run.says("/readyz"), run.get("/readyz").text
            time.sleep(5)


@pytest.mark.anyio
@pytest.mark.parametrize("error", [KeyError, DeadLetter])
async def test_a_worker_whose_messages_all_fail_is_not_ready_until_one_succeeds(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: type[Exception]
) -> None:
    monkeypatch.setattr("reliamq.app.worker.STALL_TIMEOUT", 0.0)
    app, failing = Reliamq(Settings(broker=f"embedded:///{tmp_path}/broker.db")), [True]
    jobs, pause = app.topic("jobs", Job), timedelta(milliseconds=50)
    again = Backoff(attempts=10_000, first=pause, ceiling=pause)

    @app.handler(jobs, group="g", effects="repeatable", timeout=timedelta(seconds=1), retry=again)
    async def work(job: Job) -> None:
        if failing:
            raise error("no")

    transport = httpx.ASGITransport(Monitor(app, metrics=False))
    async with httpx.AsyncClient(transport=transport, base_url="http://service/below/any/path") as client:
        assert (await client.get("/readyz")).text == "nothing has started yet\n"
        async with working(app):
            await eventually(lambda: app.health().ready)
            with anyio.fail_after(60):
                while app.health().ready:
                    await jobs.publish(Job(number=1))
                    await anyio.sleep(0.2)
            assert "messages are pending, but none was finished for" in (await client.get("/readyz")).text
            assert (await client.get("/livez/")).status_code == 200
            failing.clear()
            await jobs.publish(Job(number=2))
            await eventually(lambda: app.health().ready)
        assert (await client.get("/readyz")).text == "topic 'jobs', group 'g': it has stopped\n"
        assert [(await client.get("/metrics")).status_code, (await client.post("/livez")).status_code] == [404, 405]


@pytest.mark.anyio
async def test_a_worker_that_has_failed_is_not_ready_although_the_application_is_open(tmp_path: Path) -> None:
    app = Reliamq(Settings(broker=f"embedded:///{tmp_path}/broker.db"))
    app.provide(Path, lambda: "no path")
    app.handler(app.topic("jobs", Job), group="g", effects="repeatable")(needs_a_path)

    async with app:
        with pytest.raises(ConfigurationError):
            await app.run_worker(anyio.Event())

        assert app.health().not_ready == ("topic 'jobs', group 'g': it is starting",)


async def needs_a_path(job: Job, path: Path) -> None:
    raise AssertionError("it never runs")


def test_a_probe_loads_next_to_nothing_and_says_why_it_fails(tmp_path: Path) -> None:
    program = (
        "import sys\nfrom reliamq.cli.main import main\ntry:\n    main()\nfinally:\n"
        "    print(*(name for name in sys.modules if name.startswith(('reliamq', 'typer', 'json'))), file=sys.stderr)"
    )

    def probe(file: Path) -> subprocess.CompletedProcess[str]:
        return subprocess.run([sys.executable, "-c", program, "health", file], capture_output=True, text=True)

    (tmp_path / "old").write_text("reliamq health\n")
    os.utime(tmp_path / "old", (0, time.time() - 60))
    (tmp_path / "other").write_bytes(b"\xff\xfe rubbish")
    done = [probe(tmp_path / name) for name in ("missing", "old", "other", ".")]

    assert [one.returncode for one in done] == [1] * 4
    for one, why in zip(
        done, ["No such file", "last written 6", "is not a health file", "is not a health file"], strict=True
    ):
        assert why in one.stdout
    assert done[0].stderr.split() == ["reliamq", "reliamq.cli", "reliamq.cli.main", "reliamq.cli.probe"]


@pytest.mark.parametrize("command", ["run", "relay"])
def test_a_port_or_a_file_that_cannot_be_had_ends_the_start(service: Service, command: str) -> None:
    (service.folder / "mine").write_text("precious")
    with socket.create_server(("127.0.0.1", 0)) as taken:
        refusals = {
            f"--health={taken.getsockname()[1]}": "cannot listen on 127.0.0.1:",
            "--metrics=70000": "--metrics 70000: must be a port",
            "--health=http": "--health http: must be a port",
            "--health-file=no/such/folder": "--health-file no/such/folder: No such file",
            "--health-file=mine": "is not a health file; it was left unchanged",
        }
        for option, why in refusals.items():
            done = service.reliamq(command, TARGET, option)
            assert (done.returncode, why in done.stderr) == (2, True), done.stderr
    assert (service.folder / "mine").read_text() == "precious"
