"""`reliamq dev`, as a real process that watches real files."""

from __future__ import annotations

import asyncio
import json
import os
import py_compile
import re
import shutil
import signal
import socket
import sqlite3
import subprocess
import sys
from contextlib import AbstractContextManager, closing
from pathlib import Path

import httpx
import pytest

from tests.integrations.cli import RELIAMQ
from tests.integrations.cli.conftest import Run
from tests.support.dev_command import READY, WAITING, Dev, replace_in, running_dev
from tests.support.run import is_running
from tests.support.services import Service
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import wait_until

SHOP = """\
import os
import time
from datetime import timedelta
from pathlib import Path

import anyio
from pydantic import BaseModel
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import Backoff, Delivery, Reliamq, Tenant, outbox

VERSION = "v1"
TWICE = Backoff(attempts=2, first=timedelta(0))

class Order(BaseModel):
    number: int
    action: str = ""

class Refund(BaseModel):
    number: int

app = Reliamq()
orders = app.topic("orders", Order)
cards = app.topic("cards", Order, sensitive=True)
invoices = app.topic("invoices", Order, groups=["mailer"])
"""
HANDLERS = """
@app.handler(orders, group="billing", effects="transaction", retry=TWICE, concurrency=1)
async def bill(order: Order, session: AsyncSession, delivery: Delivery) -> None:
    row = {"number": order.number, "version": VERSION, "attempt": delivery.attempt}
    await session.execute(text("INSERT INTO bills VALUES (:number, :version, :attempt)"), row)

    if order.action == "fail":
        raise ValueError('no "funds"\\n00:00:00 handled       topic=forged\\x1b[2J')
    if order.action == "invoice":
        outbox.add(session, invoices, order, id="invoice-1")
    if order.action == "crash" and VERSION == "v1":
        os._exit(1)
    if order.action == "freeze" and VERSION == "v1":
        print("frozen")
        time.sleep(1000)
    if order.action == "block":
        print("blocked in", VERSION)
        while VERSION != "v3" and not Path("unblock").exists():
            await anyio.sleep(0.05)

@app.handler(cards, group="billing", effects="repeatable", retry=TWICE)
async def charge(order: Order) -> None:
    raise ValueError(order.action)
"""
SETTINGS = """\
app = "shop:app"
broker = "embedded:///broker.db"
database = "sqlite:///shop.db"
[worker]
stop_deadline = 300
"""


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    (tmp_path / "shop.py").write_text(SHOP + HANDLERS)
    (tmp_path / "reliamq.toml").write_text(SETTINGS)
    sql(tmp_path / "shop.db", "CREATE TABLE bills (number, version, attempt)")
    return tmp_path


def sql(file: Path, statement: str) -> list[tuple[object, ...]]:
    with closing(sqlite3.connect(file, timeout=TIMEOUT_SECONDS)) as connection:
        return connection.execute(statement).fetchall()


def bills(folder: Path) -> list[tuple[object, ...]]:
    return sql(folder / "shop.db", "SELECT * FROM bills ORDER BY number")


def dev_in(folder: Path, *arguments: str, **variables: str) -> AbstractContextManager[Dev]:
    return running_dev([*RELIAMQ, "dev", *arguments], folder, {**os.environ, **variables})


def publish(run: Run, *orders: dict[str, object], topic: str = "orders") -> None:
    done = run("publish", topic, "--file", "-", input="".join(f"{json.dumps(order)}\n" for order in orders))
    assert done.returncode == 0, done.stderr


def get(url: str) -> httpx.Response:
    return httpx.get(url, trust_env=False, timeout=TIMEOUT_SECONDS)


# --- reloading -------------------------------------------------------------------------------------------------------


@pytest.mark.full
def test_an_edit_takes_effect_even_if_the_cached_bytecode_looks_current(folder: Path, run: Run) -> None:
    shop = folder / "shop.py"
    py_compile.compile(str(shop), invalidation_mode=py_compile.PycInvalidationMode.TIMESTAMP)
    publish(run, {"number": 1})

    with dev_in(folder, "--no-ui") as dev:
        wait_until(lambda: dev.lines("handled"))

        # An edit of the same length, within the same second
        draft = folder / "draft.tmp"
        draft.write_text(shop.read_text().replace('VERSION = "v1"', 'VERSION = "v2"'))
        shutil.copystat(shop, draft)
        draft.replace(shop)
        dev.wait_for(READY, 2)

        publish(run, {"number": 2})
        wait_until(lambda: len(dev.lines("handled")) == 2)
        assert dev.stop() == 0

    assert bills(folder) == [(1, "v1", 1), (2, "v2", 1)]
    assert re.findall(r"reliamq: (.*) changed", dev.output) == ["shop.py"]
    assert "dashboard" not in dev.output


@pytest.mark.full
def test_a_syntax_error_is_shown_and_fixing_it_resumes(folder: Path, run: Run) -> None:
    shop = folder / "shop.py"
    publish(run, {"number": 1})
    replace_in(shop, "import time\n", "import time(\n")

    with dev_in(folder, "shop:app", "--port", "0") as dev:
        dev.wait_for(WAITING)
        assert re.search(r"SyntaxError.*shop\.py:2\b", dev.output)
        assert get(dev.url).status_code == 503

        replace_in(shop, "import time(\n", "import time\n")
        wait_until(lambda: dev.lines("handled"))

        replace_in(shop, "import anyio\n", "import anyio(\n")
        dev.wait_for(WAITING, 2)
        assert re.search(r"SyntaxError.*shop\.py:6\b", dev.output)

        replace_in(shop, "import anyio(\n", "import anyio\n")
        dev.wait_for(READY, 2)
        assert get(dev.url).status_code == 200
        assert dev.stop() == 0

    assert dev.output.count("this password") == 1


@pytest.mark.full
def test_reloads_neither_lose_nor_duplicate_a_message_and_cost_no_attempt(folder: Path, run: Run) -> None:
    replace_in(folder / "reliamq.toml", "stop_deadline = 300", "stop_deadline = 0.2")
    publish(run, *({"number": number, "action": "block" if number == 10 else ""} for number in range(30)))

    with dev_in(folder, "--no-ui") as dev:
        for old, new in (("v1", "v2"), ("v2", "v3")):
            dev.wait_for(f"blocked in {old}")  # its row is inserted, but not committed
            replace_in(folder / "shop.py", f'VERSION = "{old}"', f'VERSION = "{new}"')

        wait_until(lambda: len(bills(folder)) >= 30)
        assert dev.stop() == 0

    assert [(number, attempt) for number, _, attempt in bills(folder)] == [(number, 1) for number in range(30)]
    assert (10, "v3", 1) in bills(folder)
    assert dev.lines("retried") == []


@pytest.mark.full
@pytest.mark.parametrize("polling", ["false", "true"])
def test_a_linked_package_is_watched_even_if_its_import_fails(
    folder: Path, tmp_path_factory: pytest.TempPathFactory, polling: str
) -> None:
    rates = tmp_path_factory.mktemp("pricing") / "rates.py"
    rates.write_text("print('rate', 1")
    (folder / "pricing").symlink_to(rates.parent)
    replace_in(folder / "shop.py", "import anyio\n", "import anyio, pricing.rates\n")

    with dev_in(folder, "--no-ui", WATCHFILES_FORCE_POLLING=polling) as dev:
        dev.wait_for(WAITING)
        replace_in(rates, "1", "1)")
        dev.wait_for(READY)
        replace_in(rates, "1", "2")
        dev.wait_for("rate 2")

    assert re.findall(r"reliamq: (.*) changed", dev.output) == ["pricing/rates.py"] * 2


@pytest.mark.full
def test_imported_and_linked_files_elsewhere_are_watched_unless_they_are_generated(
    folder: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    rates, generated, env_file = (
        tmp_path_factory.mktemp("elsewhere") / name for name in ("rates.py", "stubs.py", "env")
    )
    rates.write_text("print('rate', 1)")
    env_file.write_text("RELIAMQ_SOURCE=old")
    (folder / ".env").symlink_to(env_file)
    (folder / "shop.py").write_text(
        f"{SHOP}import sys\n"
        f"sys.path += {[str(rates.parent), str(generated.parent)]}\n"
        f"Path({str(generated)!r}).write_text('pass')\n"
        "import rates, stubs\n"
    )

    with dev_in(folder, "--no-ui") as dev:
        dev.wait_for(READY)
        replace_in(rates, "1", "2")
        dev.wait_for(READY, 2)
        replace_in(env_file, "old", "new")
        dev.wait_for(READY, 3)

    assert "rate 2" in dev.output
    assert [Path(name).name for name in re.findall(r"reliamq: (.*) changed", dev.output)] == ["rates.py", ".env"]


@pytest.mark.full
def test_a_linked_package_that_a_handler_imports_is_watched(
    folder: Path, tmp_path_factory: pytest.TempPathFactory, run: Run
) -> None:
    rates = tmp_path_factory.mktemp("pricing") / "rates.py"
    rates.touch()
    (folder / "pricing").symlink_to(rates.parent)
    replace_in(folder / "shop.py", "    row = ", "    import pricing.rates\n    row = ")
    publish(run, {"number": 1})

    with dev_in(folder, "--no-ui") as dev:
        wait_until(lambda: rates.touch() or "pricing/rates.py changed" in dev.output)


@pytest.mark.soak
@pytest.mark.parametrize("polling", ["false", "true"])
def test_only_source_and_settings_files_cause_a_reload(folder: Path, polling: str) -> None:
    (folder / "env").mkdir()
    (folder / "env" / "pyvenv.cfg").touch()

    with dev_in(folder, "--no-ui", WATCHFILES_FORCE_POLLING=polling) as dev:
        dev.wait_for(READY)
        for name in ("env/library.py", ".venv/library.py", "node_modules/tool.py", "notes.txt", ".#shop.py", "a.db"):
            (folder / name).parent.mkdir(exist_ok=True)
            (folder / name).touch()

        names = [".env", "package/inner/module.py", "package/inner/other.py", "pyproject.toml"]
        for starts, name in enumerate(names, start=2):
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            (folder / name).touch()
            dev.wait_for(READY, starts)

        replace_in(folder / "reliamq.toml", "stop_deadline", "stop_dedline")
        dev.wait_for(WAITING)
        assert "stop_dedline" in dev.output
        assert dev.stop() == 0

    assert re.findall(r"reliamq: (.*) changed", dev.output) == [*names, "reliamq.toml"]


@pytest.mark.soak
def test_a_variable_that_was_loaded_from_the_env_file_follows_that_file(folder: Path) -> None:
    (folder / ".env").write_text("RELIAMQ_BROKER=embedded:///first.db\n")

    with dev_in(folder, "--no-ui", RELIAMQ_BROKER="embedded:///first.db") as dev:
        dev.wait_for("consuming from embedded:///first.db")
        replace_in(folder / ".env", "first", "second")
        dev.wait_for("consuming from embedded:///second.db")


@pytest.mark.soak
def test_a_crashed_process_is_restarted_until_its_message_is_dead_lettered(folder: Path, run: Run) -> None:
    replace_in(folder / "reliamq.toml", "stop_deadline = 300", "lease = 1")
    publish(run, {"number": 1, "action": "crash"})

    with dev_in(folder, "--no-ui") as dev:
        wait_until(lambda: dev.lines("dead-lettered"))

    assert "the application exited with code 1; restarting" in dev.output


@pytest.mark.soak
def test_a_handler_that_blocks_the_event_loop_does_not_prevent_a_reload(folder: Path, run: Run) -> None:
    replace_in(folder / "reliamq.toml", "stop_deadline = 300", "stop_deadline = 0\nlease = 1")
    publish(run, {"number": 1, "action": "freeze"})

    with dev_in(folder, "--no-ui") as dev:
        dev.wait_for("frozen")
        replace_in(folder / "shop.py", 'VERSION = "v1"', 'VERSION = "v2"')
        wait_until(lambda: dev.lines("handled"))

    assert "so it is killed" in dev.output
    assert bills(folder) == [(1, "v2", 1)]


# --- the log and the dashboard ---------------------------------------------------------------------------------------


@pytest.mark.full
def test_dev_logs_each_outcome_protects_the_dashboard_and_reloads(folder: Path, run: Run) -> None:
    publish(run, {"number": 1, "action": "invoice"}, {"number": 2, "action": "fail"})
    publish(run, {"number": 3, "action": "4111-secret"}, topic="cards")

    with dev_in(folder, "--port", "0") as dev:
        wait_until(lambda: len(dev.lines("dead-lettered")) == 2 and dev.lines("published") and dev.lines("handled"))

        password = re.findall(r"this password: (\S+)", dev.output)[0]
        assert password not in str([dev.child().cmdline(), dev.child().environ()])
        with httpx.Client(base_url=dev.url, trust_env=False, timeout=TIMEOUT_SECONDS) as client:
            assert client.base_url.host == "127.0.0.1"
            assert client.get("/").status_code == 200
            assert client.get("/", headers={"host": "shop.example"}).status_code == 401
            wait_until(
                lambda: "invoices" in client.get("/search", params={"q": "invoice-1"}, follow_redirects=True).text
            )
            assert client.post("/pause", data={"group": "billing"}).status_code == 401
            assert client.post("/pause", data={"group": "billing"}, auth=("ada", password)).status_code == 303

        replace_in(folder / "shop.py", 'VERSION = "v1"', 'VERSION = "v2"')
        dev.wait_for(READY, 2)
        assert dev.stop() == 0

    def lines(outcome: str) -> list[str]:
        return sorted(re.sub(r"id=[\da-f-]{36}", "id=ID", line) for line in dev.lines(outcome))

    order = "topic=orders group=billing type=Order id=ID"
    card = "topic=cards group=billing type=Order id=ID"
    error = r'error="ValueError: no \"funds\"\n00:00:00 handled       topic=forged\x1b[2J"'
    assert lines("handled") == [order]
    assert lines("retried") == [
        f"{card} attempt=1 delay=0.0s error=ValueError",
        f"{order} attempt=1 delay=0.0s {error}",
    ]
    assert lines("dead-lettered") == [f"{card} attempt=2 error=ValueError", f"{order} attempt=2 {error}"]
    assert lines("published") == ["topic=invoices type=Order id=invoice-1"]
    assert "secret" not in dev.output
    assert "cannot be repaired" not in dev.output
    assert "\x1b" not in dev.output
    assert 'shop.py", line' in dev.output  # the traceback


@pytest.mark.soak
def test_batches_delays_and_types_without_a_handler_are_logged(folder: Path) -> None:
    program = """
from contextlib import asynccontextmanager
from reliamq import Batch

events = app.topic("events", Order, Refund)

@app.handler(events, group="stats", effects="repeatable", batch=Batch(size=10))
async def count(orders: list[Order]) -> None: ...

class Start: ...

@asynccontextmanager
async def start():
    await events.publish(Order(number=1), id="one")
    await events.publish(Order(number=2), id="two words")
    await events.publish(Refund(number=3), id="refund")
    await events.publish(Order(number=4), id="later", delay=timedelta(hours=1))
    yield Start()

app.provide(Start, start)
"""
    (folder / "shop.py").write_text(SHOP + program)

    with dev_in(folder, "--no-ui") as dev:
        wait_until(lambda: len(dev.lines("handled")) == 2 and dev.lines("skipped") and dev.lines("postponed"))

    assert sorted(line.partition(" id=")[2] for line in dev.lines("handled")) == ['"two words"', "one"]
    assert "type=Refund id=refund" in dev.lines("skipped")[0]
    assert "id=later" in dev.lines("postponed")[0]


@pytest.mark.soak
def test_a_configured_login_is_required_and_no_password_is_generated(folder: Path) -> None:
    with dev_in(folder, "--port", "0", RELIAMQ_UI__PASSWORD="a long password of mine") as dev:  # noqa: S106
        dev.wait_for(READY)
        assert get(dev.url).status_code == 401

    assert "password" not in dev.output


@pytest.mark.soak
def test_two_commands_get_different_ports(folder: Path) -> None:
    with dev_in(folder) as first, dev_in(folder) as second:
        assert first.url != second.url
        for dev in (first, second):
            dev.wait_for(READY)
            assert get(dev.url).status_code == 200


# --- kinds of applications -------------------------------------------------------------------------------------------


@pytest.mark.soak
def test_an_application_may_lack_handlers_or_a_database(folder: Path) -> None:
    shop = folder / "shop.py"
    shop.write_text(SHOP)

    with dev_in(folder, "--port", "0") as dev:
        dev.wait_for("running no worker (the application has no handlers) and the relay")

        replace_in(folder / "reliamq.toml", "database =", "# database =")
        dev.wait_for("running no worker (the application has no handlers) and no relay")
        assert get(dev.url).status_code == 200

        shop.write_text(SHOP + HANDLERS[HANDLERS.index("@app.handler(cards") :])
        dev.wait_for("running the worker and no relay (the application has no database)")
        assert dev.stop() == 0


@pytest.mark.soak
def test_tenants_are_relayed_and_named(folder: Path, run: Run) -> None:
    tenants = 'Reliamq(tenants=lambda: [Tenant("acme", database="sqlite:///acme.db")])'
    replace_in(folder / "shop.py", "Reliamq()", tenants)
    sql(folder / "acme.db", "CREATE TABLE bills (number, version, attempt)")
    order = '{"number": 1, "action": "invoice"}'
    assert run("publish", "orders", "--tenant", "acme", "--file", "-", input=order).returncode == 0

    with dev_in(folder, "--no-ui") as dev:
        wait_until(lambda: dev.lines("handled") and dev.lines("published"))

    assert dev.lines("handled")[0].endswith(" tenant=acme")
    assert dev.lines("published") == ["topic=invoices type=Order id=acme/invoice-1 tenant=acme"]


@pytest.mark.soak
def test_the_dashboard_and_reloading_work_while_the_broker_is_down(folder: Path) -> None:
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))  # without listening
        url = f"redis://127.0.0.1:{refusing.getsockname()[1]}"
        replace_in(folder / "reliamq.toml", "embedded:///broker.db", url)

        with dev_in(folder, "--port", "0", RELIAMQ_START_DEADLINE="1") as dev:
            dev.wait_for("retrying in")
            assert get(f"{dev.url}openapi.json").status_code == 200

            replace_in(folder / "reliamq.toml", url, "embedded:///broker.db")
            dev.wait_for(READY)
            assert dev.stop() == 0


# --- refusals --------------------------------------------------------------------------------------------------------


@pytest.mark.full
def test_an_application_that_cannot_keep_sent_rows_runs_without_them(folder: Path) -> None:
    with dev_in(folder, "--no-ui", RELIAMQ_WORKER__PROCESSED_WINDOW="170h") as dev:
        dev.wait_for(READY)
        assert dev.stop() == 0

    assert "sent messages are not kept, so the search will not find them" in dev.output


@pytest.mark.full
def test_a_production_database_is_refused(folder: Path) -> None:
    production = Service(folder, "production", handles=["billing"], profile="production")
    asyncio.run(production.relay([1]))

    with dev_in(folder, "--no-ui", RELIAMQ_DATABASE=production.app.settings.database) as dev:
        assert dev.wait() == 2

    assert "set RELIAMQ_DATABASE to a development database" in dev.output


@pytest.mark.full
def test_a_broker_in_memory_is_refused(folder: Path) -> None:
    with dev_in(folder, "--no-ui", RELIAMQ_BROKER="memory://") as dev:
        assert dev.wait() == 2

    assert "every reload would lose them; use embedded:///broker.db" in dev.output


@pytest.mark.soak
@pytest.mark.parametrize(("target", "error"), [("shpo:app", "no module 'shpo'"), ("shop.py", "write shop:app")])
def test_a_mistyped_application_is_refused(folder: Path, target: str, error: str) -> None:
    with dev_in(folder, target, "--no-ui") as dev:
        assert dev.wait() == 2

    assert error in dev.output


def test_an_explicit_port_must_be_free_and_needs_the_dashboard(run: Run) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = str(taken.getsockname()[1])
        in_use = run("dev", "--port", port)
        without_ui = run("dev", "--port", port, "--no-ui")

    assert (in_use.returncode, without_ui.returncode) == (2, 2)
    assert f"127.0.0.1:{port}: the port is in use; choose another --port" in in_use.stderr
    assert "pass only one of them" in without_ui.stderr


@pytest.mark.full
@pytest.mark.parametrize("module", ["watchfiles", "uvicorn"])
def test_a_missing_extra_gives_the_install_command(folder: Path, module: str) -> None:
    program = f"import sys; sys.modules['{module}'] = None; {RELIAMQ[-1]}"
    done = subprocess.run(
        [sys.executable, "-c", program, "dev", "shop:app"], cwd=folder, capture_output=True, text=True
    )

    assert done.returncode == 2
    assert f"'{module}'; run: pip install 'reliamq[standard]'" in done.stderr


# --- stopping --------------------------------------------------------------------------------------------------------


@pytest.mark.full
@pytest.mark.parametrize("presses", [pytest.param(1, marks=pytest.mark.soak), 2])
def test_the_first_ctrl_c_lets_a_handler_finish_and_the_second_cancels_it(folder: Path, run: Run, presses: int) -> None:
    publish(run, {"number": 1, "action": "block"})

    with dev_in(folder, "--port", "0") as dev:
        dev.wait_for("blocked in v1")
        child = dev.child()
        dev.process.send_signal(signal.SIGINT)
        dev.wait_for("press Ctrl-C again")

        if presses == 1:
            dev.wait_for("waiting for running handlers")
            (folder / "unblock").touch()
        else:
            dev.process.send_signal(signal.SIGINT)
        assert dev.wait() == 0

    assert not is_running(child)
    assert bills(folder) == ([(1, "v1", 1)] if presses == 1 else [])
    assert "Traceback" not in dev.output


@pytest.mark.full
def test_killing_the_command_leaves_no_process_behind(folder: Path) -> None:
    with dev_in(folder, "--no-ui") as dev:
        dev.wait_for(READY)
        child = dev.child()
        dev.process.kill()
        dev.wait()

    try:
        wait_until(lambda: not is_running(child))
    finally:
        if is_running(child):
            child.kill()
