"""Supervised workers: a message that kills its process, a killed worker, a clean stop."""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import sys
import textwrap
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.integrations.cli import RELIAMQ
from tests.integrations.cli.conftest import Run
from tests.support.forked_cli import RunningCommand
from tests.support.servers.closed_port import CLOSED_ADDRESS
from tests.support.timeouts import PROGRAM_TIMEOUT_SECONDS

RESTARTING = "could not reach the broker, the database or the schema registry; restarting"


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
            process.wait(20)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()
            raise


def wait_until(condition: Callable[[], bool], seconds: float = 60) -> None:
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, "it did not happen in time"
        time.sleep(0.1)


def handled(folder: Path) -> list[int]:
    path = folder / "handled"
    return [int(line) for line in path.read_text().splitlines()] if path.exists() else []


@pytest.mark.soak
def test_a_message_that_kills_its_process_ends_as_a_dead_letter_and_its_neighbours_are_handled(
    run: Run, folder: Path
) -> None:
    """C4"""
    lines = [json.dumps({"number": number, "account": f"account {number}"}) for number in range(50)]
    lines.insert(20, json.dumps({"number": 1000, "account": "killer"}))
    (folder / "orders.ndjson").write_text("\n".join(lines))
    assert run("publish", "orders", "--app", "orders:app", "--file", "orders.ndjson").returncode == 0

    def dead() -> list[dict[str, str]]:
        return json.loads(run("dead-letters", "list", "--app", "orders:app", "--json").stdout)  # type: ignore[no-any-return]

    with running_worker(folder):
        wait_until(lambda: log_of(folder).count("restarting") >= 3, seconds=90)  # its attempts
        wait_until(lambda: set(handled(folder)) == set(range(50)))
        wait_until(lambda: bool(dead()))

    (record,) = dead()
    shown = json.loads(run("dead-letters", "show", record["message"], "--app", "orders:app").stdout)
    assert json.loads(shown["body"])["account"] == "killer"
    assert "the process died" in shown["reason"]


def test_a_killed_worker_is_started_again_and_its_messages_are_handled(run: Run, folder: Path) -> None:
    """C2"""
    lines = [json.dumps({"number": number, "account": str(number % 7)}) for number in range(2000)]
    (folder / "orders.ndjson").write_text("\n".join(lines))
    with running_worker(folder, workers=2):
        wait_until(lambda: log_of(folder).count("started") == 2)
        assert run("publish", "orders", "--app", "orders:app", "--file", "orders.ndjson").returncode == 0
        first = int(log_of(folder).split("worker ")[1].split(" ")[0])
        os.kill(first, signal.SIGKILL)
        wait_until(lambda: set(handled(folder)) == set(range(2000)))
        wait_until(lambda: "was killed by signal 9" in log_of(folder))


def test_sigterm_ends_all_workers_with_exit_code_0(folder: Path) -> None:
    """C8, and what the application does at its end is done, although it has idle threads."""
    with (folder / "orders.py").open("a") as file:
        file.write(
            "import atexit, concurrent.futures\npool = concurrent.futures.ThreadPoolExecutor()\npool.submit(int)\n"
            "atexit.register(lambda: Path(f'{os.getpid()}.ended').touch())\n"
        )
    with running_worker(folder, workers=2) as process:
        wait_until(lambda: log_of(folder).count("consuming from") == 2)
        process.send_signal(signal.SIGTERM)
        assert process.wait(20) == 0
    assert (log_of(folder).count("stopping"), log_of(folder).count("stopped after")) == (2, 2)
    assert len(list(folder.glob("*.ended"))) >= 2


def test_a_signal_to_the_whole_service_lets_handlers_finish(tmp_path: Path) -> None:
    """C8: systemd sends one to the workers too, who hear of it from their supervisor as well."""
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
                await anyio.sleep(2)
                pathlib.Path("finished").touch()
        """)
    )
    (tmp_path / "reliamq.toml").write_text('broker = "embedded:///broker.db"\n')
    (tmp_path / "orders.ndjson").write_text('{"number": 1}')
    command = [*RELIAMQ, "publish", "orders", "--app", "orders:app", "--file", "orders.ndjson"]
    subprocess.run(command, cwd=tmp_path, check=True, capture_output=True, timeout=60)
    with running_worker(tmp_path) as process:
        wait_until((tmp_path / "started").exists)
        worker = int(log_of(tmp_path).partition(" started")[0].rpartition(" ")[2])
        for one in (worker, process.pid):
            os.kill(one, signal.SIGTERM)
        assert process.wait(20) == 0

    assert (tmp_path / "finished").exists()


WAYS = {
    "plain": "def handle(order: Order) -> None:\n    work()",
    "to_thread": "async def handle(order: Order) -> None:\n    await asyncio.to_thread(work)",
}


@pytest.mark.parametrize(
    ("fails", "way"), [(False, "plain"), (False, "to_thread"), pytest.param(True, "plain", marks=pytest.mark.soak)]
)
def test_a_thread_that_overruns_the_stop_deadline_does_not_hold_up_the_end(
    tmp_path: Path, fails: bool, way: str
) -> None:
    """C8, however the worker ends."""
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
                time.sleep(30)

            @app.handler(orders, group="g", effects="repeatable")
        """)
        + WAYS[way]
    )
    (tmp_path / "reliamq.toml").write_text('broker = "embedded:///broker.db"\n[worker]\nstop_deadline = 0.5\n')
    (tmp_path / "orders.ndjson").write_text('{"number": 1}')
    command = [*RELIAMQ, "publish", "orders", "--app", "orders:app", "--file", "orders.ndjson"]
    subprocess.run(command, cwd=tmp_path, check=True, capture_output=True, timeout=60)
    with running_worker(tmp_path) as process:
        wait_until((tmp_path / "started").exists)
        process.send_signal(signal.SIGTERM)
        assert process.wait(10) == 0

    assert "still running in a thread" in log_of(tmp_path)


def log_of(folder: Path) -> str:
    path = folder / "worker.log"
    return path.read_text() if path.exists() else ""


@pytest.mark.soak
def test_a_broker_that_is_away_at_the_start_is_tried_again_until_it_is_there(run: Run, folder: Path) -> None:
    (folder / "reliamq.toml").write_text('broker = "embedded:///later/broker.db"\ndatabase = "sqlite:///database.db"\n')
    (folder / "one.ndjson").write_text('{"number": 7}\n')
    with running_worker(folder):
        wait_until(lambda: log_of(folder).count(RESTARTING) >= 2)
        (folder / "later").mkdir()
        assert run("publish", "orders", "--app", "orders:app", "--file", "one.ndjson").returncode == 0
        wait_until(lambda: handled(folder) == [7])
    assert "could not be closed cleanly" not in log_of(folder)


def test_a_database_that_is_away_at_the_start_is_tried_again(folder: Path) -> None:
    (folder / "reliamq.toml").write_text(
        f'broker = "embedded:///broker.db"\ndatabase = "postgresql://{CLOSED_ADDRESS}/nobody"\n'
    )
    with running_worker(folder):
        wait_until(lambda: log_of(folder).count(RESTARTING) >= 2)


@pytest.mark.soak
def test_the_log_has_what_the_application_says_and_of_clients_only_warnings(folder: Path) -> None:
    says = """
        import logging

        @app.middleware
        async def say(delivery, call_next):
            logging.getLogger("orders.mine").info("handling")
            logging.getLogger("some.client").info("heartbeat")
            await call_next()
    """
    with (folder / "orders.py").open("a") as file:
        file.write(textwrap.dedent(says))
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


@pytest.mark.parametrize("command", ["run", "relay"])
def test_one_signal_ends_what_waits_for_its_broker(folder: Path, command: str) -> None:
    """And what the application has opened until then is closed."""
    application = folder / "orders.py"
    application.write_text(application.read_text().replace("app = Reliamq()", CLOSING))
    (folder / "reliamq.toml").write_text(f'broker = "kafka://{CLOSED_ADDRESS}"\ndatabase = "sqlite:///database.db"\n')
    with running_worker(folder, command=command) as process:
        wait_until(lambda: "waiting for the broker" in log_of(folder))
        process.send_signal(signal.SIGTERM)
        assert process.wait(20) == 0

    assert (folder / "closed").exists()


@pytest.mark.parametrize("command", ["run", "relay"])
def test_one_signal_ends_a_start_that_waits_for_something_of_the_applications_own(folder: Path, command: str) -> None:
    application = folder / "orders.py"
    waiting = 'pathlib.Path("opening").touch()\n        await anyio.sleep_forever()\n        yield'
    lifespan = CLOSING.replace("yield", waiting)
    application.write_text(application.read_text().replace("app = Reliamq()", lifespan))
    with running_worker(folder, command=command) as process:
        wait_until((folder / "opening").exists)
        process.send_signal(signal.SIGTERM)
        assert process.wait(10) == 0

    assert (folder / "closed").exists()


@pytest.mark.parametrize("command", ["run", "relay"])
def test_one_signal_ends_a_start_on_a_broker_that_never_answers(folder: Path, command: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        (folder / "reliamq.toml").write_text(
            f'broker = "rabbitmq://127.0.0.1:{silent.getsockname()[1]}"\ndatabase = "sqlite:///database.db"\n'
        )
        with running_worker(folder, command=command) as process:
            connection, _ = silent.accept()
            with connection:
                process.send_signal(signal.SIGTERM)
                assert process.wait(8) == 0


def test_a_relay_whose_database_is_away_at_the_start_tries_again_until_a_signal(folder: Path) -> None:
    (folder / "reliamq.toml").write_text(
        f'broker = "embedded:///broker.db"\ndatabase = "postgresql://{CLOSED_ADDRESS}/nobody"\n'
    )
    with running_worker(folder, command="relay") as process:
        wait_until(lambda: log_of(folder).count("; retrying in") >= 2)
        process.send_signal(signal.SIGTERM)
        assert process.wait(20) == 0


def test_a_broker_that_falls_short_from_the_first_start_ends_all_with_exit_code_2(folder: Path) -> None:
    (folder / "reliamq.toml").write_text('broker = "embedded:///broker.db"\ndurability = "replicated"\n')
    with running_worker(folder, workers=2) as process:
        assert process.wait(90) == 2
    assert "required replicated" in log_of(folder)
    assert "restarting" not in log_of(folder)


@pytest.mark.parametrize("command", ["run", "relay", "publish"])
def test_a_database_url_that_cannot_be_right_ends_a_command_at_once(run: Run, folder: Path, command: str) -> None:
    (folder / "reliamq.toml").write_text('broker = "embedded:///broker.db"\ndatabase = "sqlite://database.db"\n')
    (folder / "one.ndjson").write_text('{"number": 1}\n')
    arguments = ["orders", "--app", "orders:app", "--file", "one.ndjson"] if command == "publish" else ["orders:app"]

    done = run(command, *arguments)

    assert done.returncode == 2, done.stderr
    assert [line for line in done.stderr.splitlines() if line.startswith("reliamq: ") and "sqlite" in line.lower()]


def test_how_much_is_logged_can_be_set_for_workers_too(folder: Path) -> None:
    lifespan = """
import contextlib, logging

@contextlib.asynccontextmanager
async def lifespan(app):
    for level in ("debug", "info", "warning"):
        getattr(logging.getLogger("orders"), level)("said as %s", level)
    yield

app = Reliamq(lifespan=lifespan)"""
    application = folder / "orders.py"
    application.write_text(application.read_text().replace("app = Reliamq()", lifespan))
    for level, said in (("debug", 3), ("warning", 1)):
        (folder / "worker.log").write_text("")
        with running_worker(folder, "--log-level", level):
            wait_until(lambda: "said as warning" in log_of(folder))
        assert log_of(folder).count("said as") == said


@pytest.mark.soak
def test_a_relay_says_that_it_runs_and_how_much_it_sent(run: Run, folder: Path) -> None:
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
        assert process.wait(20) == 0

    assert "relaying from sqlite:///database.db to embedded:///broker.db" in log_of(folder)
    assert "1 sent and confirmed, 0 rejected" in log_of(folder)


def test_a_signal_that_comes_while_a_worker_is_being_started_reaches_it(tmp_path: Path) -> None:
    """C8: else one signal would end all but that one, and the supervisor would wait for it."""
    supervise = (
        "import os, signal, subprocess, sys; from reliamq.cli.supervisor import Supervisor\n"
        "start = subprocess.Popen.__init__\n"
        "def signalled(self, *arguments, **options):\n"
        "    start(self, *arguments, **options)\n"
        "    os.kill(os.getpid(), signal.SIGTERM)\n"
        "subprocess.Popen.__init__ = signalled\n"
        "sys.exit(Supervisor([sys.executable, '-c', 'import time; time.sleep(600)'], 1).run())\n"
    )
    done = subprocess.run([sys.executable, "-c", supervise], cwd=tmp_path, timeout=PROGRAM_TIMEOUT_SECONDS)
    assert done.returncode == 0


def test_a_worker_that_cannot_be_started_for_lack_of_memory_ends_no_other(tmp_path: Path) -> None:
    supervise = (
        "import os, signal, subprocess, sys; from reliamq.cli.supervisor import Supervisor\n"
        "start, failed = subprocess.Popen.__init__, []\n"
        "def fails_once(self, *arguments, **options):\n"
        "    if not failed:\n"
        "        failed.append(1)\n"
        "        raise OSError('no memory')\n"
        "    start(self, *arguments, **options)\n"
        "    os.kill(os.getpid(), signal.SIGTERM)\n"
        "subprocess.Popen.__init__ = fails_once\n"
        "sys.exit(Supervisor([sys.executable, '-c', 'import time; time.sleep(600)'], 1).run())\n"
    )
    done = subprocess.run(
        [sys.executable, "-c", supervise], cwd=tmp_path, timeout=PROGRAM_TIMEOUT_SECONDS, capture_output=True, text=True
    )
    assert done.returncode == 0
    assert "a worker cannot be started: no memory; retrying in" in done.stderr


def test_a_refusal_after_workers_have_run_well_does_not_stop_those_that_run(tmp_path: Path) -> None:
    """Somebody changes the configuration while one worker is started again."""
    worker = "import pathlib, sys, time; old = pathlib.Path('old'); again = old.exists(); old.touch()"
    worker += "; time.sleep(0.5); sys.exit(2 if again else 1)"
    supervise = (
        "import sys, logging; logging.basicConfig(level='INFO'); from reliamq.cli import supervisor\n"
        f"supervisor.STABLE_SECONDS = 0.3\nsupervisor.Supervisor([sys.executable, '-c', {worker!r}], 1).run()\n"
    )
    with (tmp_path / "log").open("wb") as log:
        process = subprocess.Popen([sys.executable, "-c", supervise], cwd=tmp_path, stderr=log)
    try:
        wait_until(lambda: "exited with code 2; restarting" in (tmp_path / "log").read_text())
    finally:
        process.terminate()
        process.wait(20)
