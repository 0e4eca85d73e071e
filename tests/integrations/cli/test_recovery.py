"""The commands that loss reports and other commands print restore the lost messages when they are run as written."""

from __future__ import annotations

import json
import re
import shlex
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from tests.core.history.reconciling import Service
from tests.core.history.test_resending import ids_of, pass_days, with_handled_dead_letter
from tests.integrations.cli.conftest import Run
from tests.support.tenants import sql
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("_unhurried_history")]

APPLICATION = """
from pydantic import BaseModel
from reliamq import Reliamq

class Order(BaseModel):
    account: str

app = Reliamq()
app.topic("orders", Order, key=lambda order: order.account)
"""
SETTINGS = 'broker = "embedded:///broker.db"\ndatabase = "sqlite:///shop.db"\noutbox.keep = "5d"\n'
SERVICES = 'services.billing.database = "sqlite:///billing.db"\n'


@pytest.fixture
def shop(folder: Path) -> Service:
    (folder / "shop.py").write_text(APPLICATION)
    (folder / "reliamq.toml").write_text(SETTINGS + SERVICES)
    return Service(folder, outbox={"keep": "5d"})


@pytest.fixture
async def billing(folder: Path) -> Service:
    service = Service(folder, "billing").handle("billing")
    await service.start()
    return service


def command_in(text: str) -> list[str]:
    return shlex.split(re.findall(r"run:? '?reliamq ([^'\n]+)", text)[0])


@pytest.mark.full
async def test_the_logged_command_covers_rows_that_are_older_than_the_consumers_own_retention(
    run: Run, shop: Service, billing: Service, folder: Path, caplog: pytest.LogCaptureFixture
) -> None:
    await shop.send(["old"])
    await pass_days(3, shop, billing)
    await shop.send(["new"])

    with closing(sqlite3.connect(folder / "billing.db")) as live:
        async with billing.running(billing.app.run_worker):
            await eventually(lambda: live.execute("SELECT count(*) FROM reliamq_processed").fetchone() == (2,))
            await sql(billing.database, "DELETE FROM reliamq_processed")
            await eventually(lambda: "the database has lost data" in caplog.text)
    billing.effects.clear()

    partial = run("reconcile", "shop:app")
    done = run(*command_in(caplog.text), "--yes", env={"RELIAMQ_APP": "shop:app"})
    await shop.send([])
    await billing.work()

    assert ids_of(billing) == ["old", "new"], done.stderr
    assert re.search("older kept rows.*were not checked.*--since all", partial.stderr)


@pytest.mark.full
async def test_a_group_without_records_is_held_back_until_the_printed_command_is_run(
    run: Run, shop: Service, billing: Service, folder: Path
) -> None:
    (folder / "reliamq.toml").write_text(SETTINGS)
    await shop.send(["a", "b"])
    shop.lose("a", "b")

    checked = run("reconcile", "shop:app", "--repair")
    held = run("outbox", "replay", "shop:app", "--since", "1h", "--yes")
    confirmed = run(*command_in(held.stderr), "--yes")
    await billing.work()

    assert (held.returncode, held.stdout.splitlines()[-1]) == (1, "0 replayed")
    assert command_in(checked.stdout) == command_in(held.stderr)
    assert (confirmed.returncode, ids_of(billing)) == (0, ["a", "b"])


@pytest.mark.full
async def test_both_commands_show_progress_on_stderr(run: Run, shop: Service, billing: Service, folder: Path) -> None:
    print_all_progress = "from reliamq.cli.output import progress\nprogress.INTERVAL_SECONDS = 0\n"
    (folder / "shop.py").write_text(APPLICATION + print_all_progress)
    await shop.send(["a", "b"])

    shop.lose("a")
    repaired = run("reconcile", "shop:app", "--repair", "--json")
    shop.lose("b")
    replayed = run("outbox", "replay", "shop:app", "--since", "all", "--yes")

    assert json.loads(repaired.stdout)["repaired"] == 1
    for done in (repaired, replayed):
        assert re.search(r"checked 2 .*'billing': sent 1 of 1", done.stderr, re.DOTALL), done.stderr


@pytest.mark.full
async def test_yes_does_not_confirm_an_old_dead_letter(run: Run, shop: Service, folder: Path) -> None:
    await with_handled_dead_letter(folder, days=20)
    command = ("dead-letters", "replay", "shop:app", "--all", "--group", "billing", "--yes")

    refused = run(*command)

    assert (refused.returncode, "--allow-repeats" in refused.stderr) == (2, True)
    assert run(*command, "--allow-repeats").stdout == "1 replayed\n"
