"""An application in a temporary folder, and a fixture that runs commands there."""

from __future__ import annotations

import os
import runpy
import subprocess
import textwrap
from collections.abc import Callable, Mapping
from pathlib import Path

import anyio
import pytest

from tests.integrations.cli import RELIAMQ
from tests.support.forked_cli import run_forked
from tests.support.timeouts import PROGRAM_TIMEOUT_SECONDS

APPLICATION = """
import os
from datetime import timedelta
from pathlib import Path

from pydantic import BaseModel
from reliamq import Backoff, Reliamq

class Order(BaseModel):
    number: int
    account: str = "ada"

app = Reliamq()
orders = app.topic("orders", Order, key=lambda order: order.account, max_message_bytes=1000)

@app.handler(orders, group="g", effects="repeatable", concurrency=16, retry=Backoff(attempts=3, first=timedelta(0)))
async def handle(order: Order) -> None:
    if order.account == "killer":
        os._exit(1)
    if order.account == "broken":
        raise ValueError("cannot")
    with Path("handled").open("a") as file:
        file.write(f"{order.number}\\n")
"""

Run = Callable[..., "subprocess.CompletedProcess[str]"]


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    (tmp_path / "orders.py").write_text(textwrap.dedent(APPLICATION))
    (tmp_path / "reliamq.toml").write_text(
        'broker = "embedded:///broker.db"\ndatabase = "sqlite:///database.db"\n[worker]\nprefetch = 60\n'
    )
    return tmp_path


@pytest.fixture
def run(folder: Path, tmp_path_factory: pytest.TempPathFactory) -> Run:
    """Run `reliamq` in the folder. `env` adds variables, and `fork=False` starts a new interpreter."""

    def run(
        *arguments: str, input: str | None = None, env: Mapping[str, str] | None = None, fork: bool = True
    ) -> subprocess.CompletedProcess[str]:
        environment = {**os.environ, **(env or {})}
        if fork:
            files = tmp_path_factory.mktemp("streams")
            return run_forked(arguments, folder=folder, files=files, input=input, environment=environment)

        command = [*RELIAMQ, *arguments]
        return subprocess.run(
            command,
            cwd=folder,
            capture_output=True,
            text=True,
            timeout=PROGRAM_TIMEOUT_SECONDS,
            input=input,
            env=environment,
        )

    return run


@pytest.fixture
def initialized(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Create the application's tables and topics."""

    async def open_once() -> None:
        async with runpy.run_path("orders.py")["app"]:
            pass

    with monkeypatch.context() as patch:
        patch.chdir(folder)
        anyio.run(open_once)
