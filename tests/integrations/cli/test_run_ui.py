"""`reliamq run --ui` and `reliamq relay --ui` serve the dashboard, which shares no failure with the workers."""

from __future__ import annotations

import os
import re
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from signal import SIGKILL, SIGTERM

import httpx
import pytest

from tests.integrations.cli.conftest import APPLICATION, Run
from tests.support.forked_cli import RunningCommand
from tests.support.timeouts import PROGRAM_TIMEOUT_SECONDS
from tests.support.waiting import wait_until

TOKEN = "t" * 12
BLOCKING_HANDLER = """
import time

@app.handler(orders, group="blocking", effects="repeatable")
async def block(order: Order) -> None:
    Path("blocked").touch()
    while Path("blocked").exists():
        time.sleep(0.05)
"""


class Service:
    def __init__(self, folder: Path, arguments: tuple[str, ...]) -> None:
        self.log = folder / "log"
        self.log.touch()
        self.process = RunningCommand([*arguments, "orders:app", "--ui=0"], folder=folder, log=self.log)

    def logged(self, pattern: str, count: int = 1) -> list[str]:
        wait_until(lambda: len(re.findall(pattern, self.log.read_text())) >= count, PROGRAM_TIMEOUT_SECONDS)
        return re.findall(pattern, self.log.read_text())

    @property
    def port(self) -> int:
        return int(self.logged(r"the dashboard is at http://127.0.0.1:(\d+)/")[0])

    def ask(self, path: str, body: dict | None = None) -> dict:
        headers = {"accept": "application/json", "authorization": f"Bearer {TOKEN}"}
        with httpx.Client(headers=headers, timeout=PROGRAM_TIMEOUT_SECONDS, trust_env=False) as client:
            response = client.request("POST" if body else "GET", f"http://127.0.0.1:{self.port}/{path}", json=body)
        return response.raise_for_status().json()

    def is_ready(self) -> bool:
        return httpx.get(self.logged(r"/readyz at (\S+)")[0] + "/readyz", trust_env=False).is_success

    def has_released_port(self) -> bool:
        try:
            socket.create_server(("127.0.0.1", self.port)).close()
        except OSError:
            return False
        return True


@contextmanager
def running(folder: Path, *arguments: str) -> Iterator[Service]:
    (folder / ".env").write_text(f"RELIAMQ_UI__TOKEN={TOKEN}\n")
    service = Service(folder, arguments)
    try:
        yield service
    finally:
        (folder / "blocked").unlink(missing_ok=True)
        service.process.send_signal(SIGTERM)
        service.process.wait()
        print(service.log.read_text())  # noqa: T201


@pytest.mark.full
def test_several_workers_have_one_dashboard_whose_replay_leaves_them_running(folder: Path, run: Run) -> None:
    (folder / "orders.py").write_text(APPLICATION.replace('order.account == "broken"', 'not Path("fixed").exists()'))
    with running(folder, "run", "--workers=2", "--relay", "--health=0") as service:
        wait_until(service.is_ready, PROGRAM_TIMEOUT_SECONDS)
        run("publish", "orders:app", "orders", "--file=-", input='{"number": 1}').check_returncode()
        wait_until(lambda: "cannot" in run("dead-letters", "list", "orders:app").stdout)

        (folder / "fixed").touch()
        job = service.ask("jobs", {"action": "replay", "scope": "all", "until": "2100-01-01T00:00:00Z"})
        wait_until(lambda: service.ask(f"job?id={job['id']}")["state"] == "done" and (folder / "handled").exists())
        assert service.is_ready()

    assert service.logged(r"(\w+) \d+ started") == ["worker", "worker", "relay", "dashboard"]
    assert service.process.wait() == 0


@pytest.mark.full
@pytest.mark.usefixtures("initialized")
@pytest.mark.parametrize("number", [SIGTERM, SIGKILL])
def test_a_blocked_worker_neither_delays_evidence_nor_holds_the_port(folder: Path, run: Run, number: int) -> None:
    (folder / "orders.py").write_text(APPLICATION + BLOCKING_HANDLER)
    run("publish", "orders:app", "orders", "--file=-", input='{"number": 1}').check_returncode()
    with running(folder, "run") as service:
        wait_until((folder / "blocked").exists, PROGRAM_TIMEOUT_SECONDS)
        assert service.ask("evidence", {"query": {"kind": "now"}})["now"]

        service.process.send_signal(number)
        wait_until(service.has_released_port)
        (folder / "blocked").unlink()
        service.logged("stopped after")


@pytest.mark.full
def test_a_dashboard_that_dies_and_cannot_start_leaves_the_worker_ready(folder: Path) -> None:
    with running(folder, "run", "--health=0") as service:
        service.ask("jobs")
        wait_until(service.is_ready, PROGRAM_TIMEOUT_SECONDS)

        (folder / "orders.py").write_text("raise ValueError")
        os.kill(int(service.logged(r"dashboard (\d+) started")[0]), SIGKILL)
        service.logged(r"dashboard \d+ exited with code 2; restarting")
        assert service.is_ready()

        (folder / "orders.py").write_text(APPLICATION)
        assert service.ask("jobs") == {"jobs": []}

    assert len(service.logged(r"worker \d+ started")) == 1


@pytest.mark.full
@pytest.mark.parametrize("command", ["run", "relay"])
@pytest.mark.parametrize(("name", "url"), [("BROKER", "redis://{}"), ("DATABASE", "postgresql://shop@{}/shop")])
def test_the_dashboard_is_up_while_a_server_is_down(
    folder: Path, monkeypatch: pytest.MonkeyPatch, command: str, name: str, url: str
) -> None:
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{refusing.getsockname()[1]}"
        monkeypatch.setenv(f"RELIAMQ_{name}", url.format(address))
        with running(folder, command) as service:
            service.logged("could not reach|retrying")
            wait_until(lambda: address in str(service.ask("")))

    assert len(service.logged(r"dashboard \d+ started")) == 1
    assert service.process.wait() == 0


@pytest.mark.full
def test_a_service_that_only_publishes_serves_the_dashboard_with_its_relay(folder: Path) -> None:
    (folder / "orders.py").write_text(APPLICATION.partition("@app.handler")[0])
    with running(folder, "relay", "--health=0") as service:
        service.logged("relaying from")
        wait_until(service.is_ready)
        assert "orders" in str(service.ask("topics"))

    assert service.logged(r"(\w+) \d+ started") == ["relay", "dashboard"]
    assert service.process.wait() == 0


@pytest.mark.full
@pytest.mark.usefixtures("initialized")
def test_the_finding_about_a_new_group_ends_when_its_worker_has_started(folder: Path) -> None:
    slow_start = "while os.environ.get('RELIAMQ_WORKER_NUMBER') == '0' and Path('blocked').exists(): time.sleep(0.05)"
    (folder / "orders.py").write_text(f"{APPLICATION}{BLOCKING_HANDLER}{slow_start}")
    (folder / "blocked").touch()

    with running(folder, "run") as service:
        wait_until(lambda: "group blocking" in str(service.ask("")["findings"]))
        (folder / "blocked").unlink()
        wait_until(lambda: "group blocking" not in str(service.ask("")["findings"]))


@pytest.mark.parametrize("command", ["run", "relay"])
def test_an_unusable_dashboard_is_refused_before_any_process_starts(folder: Path, run: Run, command: str) -> None:
    (folder / "bare.py").write_text("import sys\nfrom orders import app\nsys.modules['uvicorn'] = None\n")
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        cases = {
            "the port is in use; choose another address for --ui": ("orders:app", f"--ui={port}"),
            "has no login; set ui.password": ("orders:app", f"--ui=0.0.0.0:{port}"),
            "--ui yes: must be a port": ("orders:app", "--ui=yes"),
            "pip install 'reliamq[ui]'": ("bare:app", "--ui=0"),
        }
        for error, arguments in cases.items():
            done = run(command, *arguments)
            assert (done.returncode, error in done.stderr, "started" in done.stderr) == (2, True, False), done.stderr
