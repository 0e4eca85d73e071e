"""Supervised workers: poison messages, restarts and graceful shutdown."""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import psutil
import pytest

from tests.integrations.cli import RELIAMQ
from tests.integrations.cli.conftest import Run
from tests.support.docs import reliamq
from tests.support.forked_cli import RunningCommand
from tests.support.run import is_running
from tests.support.servers.closed_port import CLOSED_ADDRESS
from tests.support.tiers import full
from tests.support.timeouts import PROGRAM_TIMEOUT_SECONDS, TIMEOUT_SECONDS
from tests.support.waiting import wait_until

RESTARTING = "could not reach the broker, the database or the schema registry; restarting"
WAITING_FOR_BOTH_IMPORTS = """
import time
Path(f"{os.getpid()}.importing").touch()
while len(list(Path().glob("*.importing"))) < 2:
    time.sleep(0.05)
"""


@contextmanager
def running_worker(folder: Path, *options: str, workers: int = 1, command: str = "run") -> Iterator[RunningCommand]:
    line = [command, "orders:app", *options]
    if command == "run":
        line += ["--workers", str(workers)]
    process = RunningCommand(line, folder=folder, log=folder / "worker.log")
    try:
        yield process
    finally:
        process.send_signal(signal.SIGTERM)
        try:
            process.wait(TIMEOUT_SECONDS)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()
            raise


def shorten_lease(folder: Path, seconds: float) -> None:
    """Let the broker redeliver the messages of a killed worker sooner."""
    with (folder / "reliamq.toml").open("a") as settings:
        settings.write(f"lease = {seconds}\n")


def handled(folder: Path) -> list[int]:
    path = folder / "handled"
    return [int(line) for line in path.read_text().splitlines()] if path.exists() else []


@pytest.mark.soak
def test_a_poison_message_is_dead_lettered_and_the_other_messages_are_handled(run: Run, folder: Path) -> None:
    """C4"""
    shorten_lease(folder, 1)
    lines = [json.dumps({"number": number, "account": f"account {number}"}) for number in range(50)]
    lines.insert(20, json.dumps({"number": 1000, "account": "killer"}))
    (folder / "orders.ndjson").write_text("\n".join(lines))
    assert run("publish", "orders", "--app", "orders:app", "--file", "orders.ndjson").returncode == 0

    def dead() -> list[dict[str, str]]:
        return json.loads(run("dead-letters", "list", "--app", "orders:app", "--json").stdout)

    with running_worker(folder):
        wait_until(lambda: log_of(folder).count("restarting") >= 3)  # once for each attempt
        wait_until(lambda: set(handled(folder)) == set(range(50)))
        wait_until(lambda: bool(dead()))

    (record,) = dead()
    shown = json.loads(run("dead-letters", "show", record["message"], "--app", "orders:app").stdout)
    assert json.loads(shown["body"])["account"] == "killer"
    assert "the process died" in shown["reason"]


@pytest.mark.full
def test_a_killed_worker_is_restarted_and_its_messages_are_handled(run: Run, folder: Path) -> None:
    """C2"""
    shorten_lease(folder, 10)
    lines = [json.dumps({"number": number, "account": str(number % 7)}) for number in range(2000)]
    (folder / "orders.ndjson").write_text("\n".join(lines))
    with running_worker(folder, workers=2):
        wait_until(lambda: log_of(folder).count("started") == 2)
        assert run("publish", "orders", "--app", "orders:app", "--file", "orders.ndjson").returncode == 0
        first = int(log_of(folder).split("worker ")[1].split(" ")[0])
        os.kill(first, signal.SIGKILL)
        wait_until(lambda: set(handled(folder)) == set(range(2000)))
        wait_until(lambda: "was killed by signal 9" in log_of(folder))


def test_the_supervisor_and_its_worker_import_the_application_at_the_same_time(folder: Path) -> None:
    """Each import ends only after the other one has begun."""
    with (folder / "orders.py").open("a") as file:
        file.write(WAITING_FOR_BOTH_IMPORTS)

    with running_worker(folder):
        wait_until(lambda: "consuming from" in log_of(folder))

    assert len(list(folder.glob("*.importing"))) == 2


@pytest.mark.full
@pytest.mark.parametrize("loser", ["supervisor", "worker"])
def test_an_import_that_collides_with_the_other_one_is_repeated(folder: Path, loser: str) -> None:
    """An application may create its own tables when it is imported, which fails if two processes do so at once."""
    with (folder / "orders.py").open("a") as file:
        file.write(f"""{WAITING_FOR_BOTH_IMPORTS}
import sys
is_worker = any(argument.startswith("--supervisor=") for argument in sys.argv)
if is_worker == {loser == "worker"} and not Path("collided").exists():
    Path("collided").touch()
    raise RuntimeError("the table exists already")
""")

    with running_worker(folder):
        wait_until(lambda: "consuming from" in log_of(folder))

    assert (folder / "collided").exists()


@pytest.mark.full
def test_a_failed_import_is_reported_once_and_leaves_no_process(run: Run, folder: Path) -> None:
    with (folder / "orders.py").open("a") as file:
        file.write(f"{WAITING_FOR_BOTH_IMPORTS}raise ValueError('no such model')\n")

    result = run("run", "orders:app")

    assert result.returncode == 2
    assert result.stderr.count("no such model") == 1
    assert [psutil.pid_exists(int(path.stem)) for path in folder.glob("*.importing")] == [False, False]


@pytest.mark.full
def test_sigterm_ends_all_workers_with_exit_code_0(folder: Path) -> None:
    """C8"""
    with running_worker(folder, workers=2) as process:
        wait_until(lambda: log_of(folder).count("consuming from") == 2)
        process.send_signal(signal.SIGTERM)
        assert process.wait(TIMEOUT_SECONDS) == 0
    assert (log_of(folder).count("stopping"), log_of(folder).count("stopped after")) == (2, 2)


@pytest.mark.full
def test_a_worker_stops_gracefully_if_its_supervisor_is_killed(folder: Path) -> None:
    with running_worker(folder) as process:
        wait_until(lambda: "consuming from" in log_of(folder))
        (worker,) = psutil.Process(process.pid).children()
        os.kill(process.pid, signal.SIGKILL)
        try:
            wait_until(lambda: not is_running(worker))
        finally:
            if is_running(worker):
                worker.kill()

    assert "stopped after" in log_of(folder)


@pytest.mark.full
def test_a_worker_stops_if_its_supervisor_was_killed_before_it_started(folder: Path) -> None:
    command = [sys.executable, "-m", "reliamq.cli.worker_process", "orders:app", f"--supervisor={os.getppid()}"]

    assert subprocess.run(command, cwd=folder, timeout=PROGRAM_TIMEOUT_SECONDS).returncode in (0, -signal.SIGTERM)


@pytest.mark.full
def test_a_signal_to_the_whole_service_lets_handlers_finish(tmp_path: Path) -> None:
    """C8: systemd signals the workers too, so they get a second signal from their supervisor."""
    (tmp_path / "orders.py").write_text(
        textwrap.dedent("""
            import pathlib, anyio
            from pydantic import BaseModel
            from reliamq import Reliamq

            class Order(BaseModel):
                number: int

            app = Reliamq()
            orders = app.topic("orders", Order)

            @app.handler(orders, group="g", effects="repeatable")
            async def handle(order: Order) -> None:
                pathlib.Path("started").touch()
                while "stopping" not in pathlib.Path("worker.log").read_text():
                    await anyio.sleep(0.05)
                await anyio.sleep(1)  # the second signal must not cancel the handler
                pathlib.Path("finished").touch()
        """)
    )
    (tmp_path / "reliamq.toml").write_text('broker = "embedded:///broker.db"\n')
    (tmp_path / "orders.ndjson").write_text('{"number": 1}')
    assert reliamq(tmp_path, "publish", "orders:app", "orders", "--file", "orders.ndjson").returncode == 0
    with running_worker(tmp_path) as process:
        wait_until((tmp_path / "started").exists)
        worker = int(log_of(tmp_path).partition(" started")[0].rpartition(" ")[2])
        for pid in (worker, process.pid):
            os.kill(pid, signal.SIGTERM)
        assert process.wait(TIMEOUT_SECONDS) == 0

    assert (tmp_path / "finished").exists()


HANDLERS = {
    "plain": "def handle(order: Order) -> None:\n    work()",
    "to_thread": "async def handle(order: Order) -> None:\n    await asyncio.to_thread(work)",
}


@pytest.mark.full
@pytest.mark.parametrize(
    ("fails", "kind"), [(False, "plain"), (False, "to_thread"), pytest.param(True, "plain", marks=pytest.mark.soak)]
)
def test_a_thread_that_overruns_the_stop_deadline_does_not_delay_the_exit(
    tmp_path: Path, fails: bool, kind: str
) -> None:
    """C8, also if the shutdown fails."""
    (tmp_path / "orders.py").write_text(
        textwrap.dedent(f"""
            import asyncio, contextlib, pathlib, time
            from pydantic import BaseModel
            from reliamq import Reliamq

            class Order(BaseModel):
                number: int

            @contextlib.asynccontextmanager
            async def lifespan(app):
                yield
                if {fails} and pathlib.Path("started").exists():
                    raise OSError("while closing")

            app = Reliamq(lifespan=lifespan)
            orders = app.topic("orders", Order)

            def work() -> None:
                pathlib.Path("started").touch()
                time.sleep(3600)

            @app.handler(orders, group="g", effects="repeatable")
        """)
        + HANDLERS[kind]
    )
    (tmp_path / "reliamq.toml").write_text('broker = "embedded:///broker.db"\n[worker]\nstop_deadline = 0.5\n')
    (tmp_path / "orders.ndjson").write_text('{"number": 1}')
    assert reliamq(tmp_path, "publish", "orders:app", "orders", "--file", "orders.ndjson").returncode == 0
    with running_worker(tmp_path) as process:
        wait_until((tmp_path / "started").exists)
        process.send_signal(signal.SIGTERM)
        assert process.wait(TIMEOUT_SECONDS) == 0

    assert "some handlers did not finish in time" in log_of(tmp_path)
    if kind == "to_thread":  # anyio's threads are daemons, so only the others need a forced exit
        assert "still running in a thread" in log_of(tmp_path)


def log_of(folder: Path) -> str:
    path = folder / "worker.log"
    return path.read_text() if path.exists() else ""


@pytest.mark.soak
def test_a_worker_restarts_until_its_broker_is_available(run: Run, folder: Path) -> None:
    (folder / "reliamq.toml").write_text('broker = "embedded:///later/broker.db"\ndatabase = "sqlite:///database.db"\n')
    (folder / "one.ndjson").write_text('{"number": 7}\n')
    with running_worker(folder):
        wait_until(lambda: log_of(folder).count(RESTARTING) >= 2)
        (folder / "later").mkdir()
        assert run("publish", "orders", "--app", "orders:app", "--file", "one.ndjson").returncode == 0
        wait_until(lambda: handled(folder) == [7])
    assert "could not be closed cleanly" not in log_of(folder)


@pytest.mark.full
def test_a_worker_restarts_while_its_database_is_unavailable(folder: Path) -> None:
    (folder / "reliamq.toml").write_text(
        f'broker = "embedded:///broker.db"\ndatabase = "postgresql://{CLOSED_ADDRESS}/shop"\n'
    )
    with running_worker(folder):
        wait_until(lambda: log_of(folder).count(RESTARTING) >= 2)


@pytest.mark.soak
def test_the_log_has_info_from_the_application_but_only_warnings_from_libraries(folder: Path) -> None:
    middleware = """
        import logging

        @app.middleware
        async def log(delivery, call_next):
            logging.getLogger("orders.mine").info("handling")
            logging.getLogger("some.client").info("heartbeat")
            await call_next()
    """
    with (folder / "orders.py").open("a") as file:
        file.write(textwrap.dedent(middleware))
    with running_worker(folder):
        wait_until(lambda: "consuming from embedded:///broker.db: 'orders' for 'g'" in log_of(folder))
        publish = [*RELIAMQ, "publish", "orders", "--app", "orders:app", "--file", "-"]
        assert subprocess.run(publish, cwd=folder, input=b'{"number": 1}\n').returncode == 0
        wait_until((folder / "handled").exists)
    assert "INFO orders.mine: handling" in log_of(folder)
    assert "heartbeat" not in log_of(folder)


CLOSING = """
import contextlib, pathlib, anyio

@contextlib.asynccontextmanager
async def lifespan(app):
    try:
        yield
    finally:
        await anyio.sleep(0.1)
        pathlib.Path("closed").touch()

app = Reliamq(lifespan=lifespan)"""


@pytest.mark.parametrize("command", [*full("run"), "relay"])
def test_one_signal_stops_a_command_that_waits_for_its_broker(folder: Path, command: str) -> None:
    """The application's lifespan is closed too."""
    application = folder / "orders.py"
    application.write_text(application.read_text().replace("app = Reliamq()", CLOSING))
    (folder / "reliamq.toml").write_text(
        f'start_deadline = 3600\nbroker = "kafka://{CLOSED_ADDRESS}"\ndatabase = "sqlite:///database.db"\n'
    )
    with running_worker(folder, command=command) as process:
        wait_until(lambda: "waiting for the broker" in log_of(folder))
        process.send_signal(signal.SIGTERM)
        assert process.wait(TIMEOUT_SECONDS) == 0

    assert (folder / "closed").exists()


@pytest.mark.parametrize("command", [*full("run"), "relay"])
def test_one_signal_stops_a_startup_that_hangs_in_the_lifespan(folder: Path, command: str) -> None:
    application = folder / "orders.py"
    waiting = 'pathlib.Path("opening").touch()\n        await anyio.sleep_forever()\n        yield'
    lifespan = CLOSING.replace("yield", waiting)
    application.write_text(application.read_text().replace("app = Reliamq()", lifespan))
    with running_worker(folder, command=command) as process:
        wait_until((folder / "opening").exists)
        process.send_signal(signal.SIGTERM)
        assert process.wait(TIMEOUT_SECONDS) == 0

    assert (folder / "closed").exists()


@pytest.mark.full
@pytest.mark.parametrize("command", [*full("run"), "relay"])
def test_one_signal_stops_a_startup_on_an_unresponsive_broker(folder: Path, command: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        (folder / "reliamq.toml").write_text(
            f'broker = "rabbitmq://127.0.0.1:{silent.getsockname()[1]}?request_timeout_seconds=300"\n'
            'start_deadline = 3600\ndatabase = "sqlite:///database.db"\n'
        )
        with running_worker(folder, command=command) as process:
            connection, _ = silent.accept()
            with connection:
                process.send_signal(signal.SIGTERM)
                assert process.wait(TIMEOUT_SECONDS) == 0


def test_a_relay_retries_an_unavailable_database_until_a_signal(folder: Path) -> None:
    (folder / "reliamq.toml").write_text(
        f'broker = "embedded:///broker.db"\ndatabase = "postgresql://{CLOSED_ADDRESS}/shop"\n'
    )
    with running_worker(folder, command="relay") as process:
        wait_until(lambda: log_of(folder).count("; retrying in") >= 2)
        process.send_signal(signal.SIGTERM)
        assert process.wait(TIMEOUT_SECONDS) == 0


@pytest.mark.full
def test_insufficient_durability_at_the_first_start_stops_all_workers_with_exit_code_2(folder: Path) -> None:
    (folder / "reliamq.toml").write_text('broker = "embedded:///broker.db"\ndurability = "replicated"\n')
    with running_worker(folder, workers=2) as process:
        assert process.wait(TIMEOUT_SECONDS) == 2
    assert "but should be replicated" in log_of(folder)
    assert "restarting" not in log_of(folder)


@pytest.mark.full
@pytest.mark.parametrize("command", ["run", "relay", "publish"])
def test_an_invalid_database_url_is_not_retried(run: Run, folder: Path, command: str) -> None:
    (folder / "reliamq.toml").write_text('broker = "embedded:///broker.db"\ndatabase = "sqlite://database.db"\n')
    (folder / "one.ndjson").write_text('{"number": 1}\n')
    arguments = ["orders", "--app", "orders:app", "--file", "one.ndjson"] if command == "publish" else ["orders:app"]

    done = run(command, *arguments)

    assert done.returncode == 2, done.stderr
    assert [line for line in done.stderr.splitlines() if line.startswith("reliamq: ") and "sqlite" in line.lower()]


@pytest.mark.full
def test_the_log_level_applies_to_workers(folder: Path) -> None:
    lifespan = """
import contextlib, logging

@contextlib.asynccontextmanager
async def lifespan(app):
    for level in ("debug", "info", "warning"):
        getattr(logging.getLogger("orders"), level)("logged as %s", level)
    yield

app = Reliamq(lifespan=lifespan)"""
    application = folder / "orders.py"
    application.write_text(application.read_text().replace("app = Reliamq()", lifespan))
    for level, count in (("debug", 3), ("warning", 1)):
        (folder / "worker.log").write_text("")
        with running_worker(folder, "--log-level", level):
            wait_until(lambda: "logged as warning" in log_of(folder))
        assert log_of(folder).count("logged as") == count


@pytest.mark.soak
def test_a_relay_logs_its_start_and_its_message_count(run: Run, folder: Path) -> None:
    place = (
        "from orders import *\nfrom reliamq import outbox\nfrom reliamq.database import open_sync_engine\n"
        "from sqlalchemy.orm import Session\nimport anyio\nanyio.run(app.create_tables)\n"
        "with open_sync_engine('sqlite:///database.db') as engine, Session(engine) as session:\n"
        "    outbox.add(session, orders, Order(number=1))\n    session.commit()\n"
    )
    assert subprocess.run([sys.executable, "-c", place], cwd=folder).returncode == 0
    with running_worker(folder, command="relay") as process:
        wait_until(lambda: '"waiting": 0' in run("outbox", "status", "--app", "orders:app", "--json").stdout)
        process.send_signal(signal.SIGTERM)
        assert process.wait(TIMEOUT_SECONDS) == 0

    assert "relaying from sqlite:///database.db to embedded:///broker.db" in log_of(folder)
    assert "1 sent and confirmed, 0 rejected" in log_of(folder)


@pytest.mark.full
def test_a_signal_reaches_a_worker_that_is_being_started(tmp_path: Path) -> None:
    """C8: otherwise this worker would keep running, and the supervisor would wait for it."""
    supervise = (
        "import os, signal, subprocess, sys; from reliamq.cli.processes.worker_pool import WorkerPool\n"
        "start = subprocess.Popen.__init__\n"
        "def signalled(self, *arguments, **options):\n"
        "    start(self, *arguments, **options)\n"
        "    os.kill(os.getpid(), signal.SIGTERM)\n"
        "subprocess.Popen.__init__ = signalled\n"
        "sys.exit(WorkerPool([sys.executable, '-c', 'import time; time.sleep(600)'], 1).run())\n"
    )
    done = subprocess.run([sys.executable, "-c", supervise], cwd=tmp_path, timeout=PROGRAM_TIMEOUT_SECONDS)
    assert done.returncode == 0


@pytest.mark.full
def test_a_failure_to_spawn_a_worker_is_retried(tmp_path: Path) -> None:
    supervise = (
        "import os, signal, subprocess, sys; from reliamq.cli.processes.worker_pool import WorkerPool\n"
        "start, failed = subprocess.Popen.__init__, []\n"
        "def fails_once(self, *arguments, **options):\n"
        "    if not failed:\n"
        "        failed.append(1)\n"
        "        raise OSError('no memory')\n"
        "    start(self, *arguments, **options)\n"
        "    os.kill(os.getpid(), signal.SIGTERM)\n"
        "subprocess.Popen.__init__ = fails_once\n"
        "sys.exit(WorkerPool([sys.executable, '-c', 'import time; time.sleep(600)'], 1).run())\n"
    )
    done = subprocess.run(
        [sys.executable, "-c", supervise], cwd=tmp_path, timeout=PROGRAM_TIMEOUT_SECONDS, capture_output=True, text=True
    )
    assert done.returncode == 0
    assert "a worker cannot be started: no memory; retrying in" in done.stderr


@pytest.mark.full
def test_a_configuration_error_after_a_stable_run_does_not_stop_the_supervisor(tmp_path: Path) -> None:
    """The configuration is edited while a worker restarts."""
    worker = "import pathlib, sys, time; old = pathlib.Path('old'); again = old.exists(); old.touch()"
    worker += "; sys.exit(2 if again else 1)"
    supervise = (
        "import sys, logging; logging.basicConfig(level='INFO'); from reliamq.cli.processes import worker_pool\n"
        f"worker_pool.STABLE_SECONDS = 0\nworker_pool.WorkerPool([sys.executable, '-c', {worker!r}], 1).run()\n"
    )
    with (tmp_path / "log").open("wb") as log:
        process = subprocess.Popen([sys.executable, "-c", supervise], cwd=tmp_path, stderr=log)
    try:
        wait_until(lambda: "exited with code 2; restarting" in (tmp_path / "log").read_text())
    finally:
        process.terminate()
        process.wait(TIMEOUT_SECONDS)
