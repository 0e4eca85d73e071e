"""`reliamq reconcile`: its output, its confirmation and its exit codes."""

from __future__ import annotations

import json
import sqlite3
import sys
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import anyio
import pytest
from typer.testing import CliRunner

from reliamq.cli.commands import command
from reliamq.cli.output import terminal
from reliamq.history.reconciliation import reconciler
from tests.core.history.reconciling import Service

pytestmark = pytest.mark.usefixtures("_unhurried_history")
HOSTILE_ID = 'b\x1b[31m"\n'


@pytest.fixture
def shop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Service:
    """The application `lossy:app`, whose broker has lost two of three messages."""
    service = Service(tmp_path, groups=["mail"]).handle("billing")
    anyio.run(service.send, ["a", "b", "c"])
    service.lose("a", "b")
    monkeypatch.setitem(sys.modules, "lossy", service)
    monkeypatch.setattr(sys, "path", list(sys.path))
    return service


def reconcile(*arguments: str, input: str | None = None) -> SimpleNamespace:
    done = CliRunner().invoke(command("reconcile"), ["lossy:app", *arguments], input=input, catch_exceptions=False)
    return SimpleNamespace(code=done.exit_code, out=done.stdout, err=done.stderr)


@pytest.mark.full
def test_missing_ids_are_listed_as_text_until_they_are_repaired(shop: Service, tmp_path: Path) -> None:
    found = reconcile()
    repaired = reconcile("--repair")
    after = reconcile("--repair")

    assert (found.code, repaired.code, after.code) == (1, 3, 0)  # no process has recorded that `mail` lost them too
    assert "the repair is incomplete" in repaired.err
    assert found.out.splitlines()[:4] == [
        "topic 'orders', group 'billing': 3 sent = 1 pending + 2 missing",
        "  missing: a",
        "  missing: b",
        "topic 'orders', group 'mail': 3 sent = 1 pending + 2 unknown",
    ]
    assert "  unknown: no known service runs the group" in found.out
    assert repaired.out.endswith("\n2 republished\n")
    assert "'billing': 3 sent = 3 pending\n" in after.out
    assert after.out.endswith("\n0 republished\n")


@pytest.mark.full
def test_every_id_is_listed_and_stays_text(shop: Service, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reconciler, "MAX_LISTED_IDS", 1)
    monkeypatch.setattr("reliamq.cli.commands.reconcile.IDS_PER_WRITE", 1)
    with closing(sqlite3.connect(tmp_path / "shop.db")) as database, database:
        database.execute("UPDATE reliamq_outbox_sent SET message_id = ? WHERE message_id = 'b'", [HOSTILE_ID])

    as_json = reconcile("--json", "--since", "2h")
    result = json.loads(as_json.out)

    assert (as_json.code, result["missing"], result["unknown"], result["is_complete"]) == (1, 2, 2, True)
    assert [group["missing_ids"] for group in result["groups"]] == [["a", HOSTILE_ID], []]
    assert '  missing: b\\x1b[31m"\\n\n' in reconcile().out


@pytest.mark.full
def test_a_terminal_user_must_confirm_a_repair(shop: Service, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(terminal, "sys", SimpleNamespace(stdin=SimpleNamespace(isatty=lambda: True)))

    declined = reconcile("--repair", "--json", input="n\n")
    confirmed = reconcile("--repair", "--json", input="y\n")

    assert (declined.code, declined.out) == (1, "")
    assert "Republish 2 missing messages?" in declined.err
    assert (confirmed.code, json.loads(confirmed.out)["repaired"]) == (3, 2)


@pytest.mark.full
def test_an_unreadable_broker_and_invalid_arguments_exit_with_2(shop: Service) -> None:
    shop.wipe()
    shop.broker_file.write_text("no database" * 100)

    for arguments, problem in [
        ((), "topic 'orders'"),
        (("--since", "yesterday"), "--since yesterday: must be a duration"),
        (("--since", "1h", "--until", "2h"), "the range is empty"),
        (("--tenant", "acme"), "no tenants"),
    ]:
        done = reconcile(*arguments)
        assert (done.code, problem in done.err) == (2, True), done
