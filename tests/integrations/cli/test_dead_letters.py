"""The dead letters of one application, on a broker that it shares with other applications (C5)."""

from __future__ import annotations

import json
import os
import pty
import subprocess
from datetime import UTC, datetime
from pathlib import Path

import anyio
import pytest

from reliamq import Message, Reliamq, Settings
from reliamq.spi import DeadLetterRecord
from tests.integrations.cli import RELIAMQ
from tests.integrations.cli.conftest import Run
from tests.support.timeouts import TIMEOUT_SECONDS

SUBSCRIPTIONS = [("orders", "g"), ("orders", "other group"), ("mails", "g"), ("orders", "g")]
"""The application has a topic 'orders' with a group 'g'."""


@pytest.fixture
def dead_ids(folder: Path) -> list[str]:
    """The ids of four dead letters; the first and the last are the application's."""
    return anyio.run(_add_dead_letters, Reliamq(Settings(broker=f"embedded:///{folder}/broker.db")))


async def _add_dead_letters(app: Reliamq) -> list[str]:
    async with app, app.backend.dead_letters() as dead_letters:
        for number, (topic, group) in enumerate(SUBSCRIPTIONS):
            message = Message(topic, b"{}", str(number), "Order", "a shop", datetime.now(UTC))
            record = DeadLetterRecord(message, group, "handle", "ValueError: no", "", 3, datetime.now(UTC), "1")
            await dead_letters.add([record], deadline=anyio.current_time() + 30)
    return [str(number) for number in range(len(SUBSCRIPTIONS))]


def remaining(run: Run, *arguments: str) -> list[str]:
    done = run("dead-letters", "list", "--app", "orders:app", "--json", *arguments)
    assert done.returncode == 0, done.stderr
    return [record["message"] for record in json.loads(done.stdout)]


def test_dead_letters_of_other_applications_are_skipped_unless_selected(run: Run, dead_ids: list[str]) -> None:
    assert remaining(run) == ["0", "3"]
    assert remaining(run, "--limit", "2") == ["0", "3"]

    dropped = run("dead-letters", "drop", "--all", "--app", "orders:app")

    assert dropped.stdout == "2 dropped\n"
    assert "skipped 1 not owned by this application; select with --topic mails --group g" in dropped.stderr
    assert remaining(run) == []
    assert remaining(run, "--topic", "orders", "--group", "other group") == ["1"]
    assert remaining(run, "--topic", "mails") == ["2"]


@pytest.mark.usefixtures("initialized")
def test_a_replayed_dead_letter_leaves_the_queue(run: Run, dead_ids: list[str]) -> None:
    assert run("dead-letters", "replay", "orders:app", "0").stdout == "1 replayed\n"

    listed = run("dead-letters", "list", "orders:app").stdout.splitlines()
    assert [line.split("\t")[0] for line in listed] == ["3"]


@pytest.mark.full
def test_an_id_selects_only_dead_letters_of_the_application(run: Run, dead_ids: list[str]) -> None:
    refused = run("dead-letters", "drop", "0", "1", "--app", "orders:app")
    named = run("dead-letters", "drop", "1", "--app", "orders:app", "--group", "other group")

    assert (refused.returncode, named.stdout) == (2, "1 dropped\n")
    assert "no dead letter with id 1; nothing was done" in refused.stderr
    assert remaining(run) == ["0", "3"]


@pytest.mark.full
@pytest.mark.parametrize(
    ("arguments", "answer", "code", "expected_ids"),
    [
        (["drop", "--all"], b"n\n", 1, ["0", "3"]),
        (["drop", "0"], b"y\n", 0, ["3"]),
        (["drop", "--all", "--yes"], b"", 0, []),
        (["replay", "--all"], b"n\n", 1, ["0", "3"]),
    ],
)
def test_a_terminal_user_must_confirm(
    run: Run, folder: Path, dead_ids: list[str], arguments: list[str], answer: bytes, code: int, expected_ids: list[str]
) -> None:
    controller, terminal = pty.openpty()
    os.write(controller, answer)
    command = [*RELIAMQ, "dead-letters", *arguments, "--app", "orders:app"]
    done = subprocess.run(command, cwd=folder, stdin=terminal, capture_output=True, text=True, timeout=TIMEOUT_SECONDS)
    os.close(controller)
    os.close(terminal)

    assert done.returncode == code, done.stderr
    asked = f"{2 if '--all' in arguments else 1} " in done.stdout
    assert asked == (bool(answer) or "--yes" in arguments)
    assert remaining(run) == expected_ids


def test_the_body_of_a_sensitive_topic_is_shown_only_on_request(run: Run, dead_ids: list[str], folder: Path) -> None:
    source = folder / "orders.py"
    source.write_text(source.read_text().replace("max_message_bytes=1000", "sensitive=True"))

    hidden = run("dead-letters", "show", dead_ids[0], "--app", "orders:app")
    revealed = run("dead-letters", "show", dead_ids[0], "--app", "orders:app", "--reveal")

    assert json.loads(hidden.stdout)["body"] is None
    assert "--reveal" in hidden.stderr
    assert json.loads(revealed.stdout)["body"] == "{}"


@pytest.mark.full
@pytest.mark.usefixtures("initialized", "dead_ids")
def test_a_dead_letter_of_a_renamed_group_is_replayed_only_to_the_new_group(run: Run, folder: Path) -> None:
    source = folder / "orders.py"
    source.write_text(source.read_text().replace('group="g"', 'group="renamed"'))
    replay = ("dead-letters", "replay", "orders:app", "0", "--group", "g")

    refused = run(*replay)
    assert remaining(run, "--group", "g") == ["0", "3"]
    assert refused.returncode != 0
    assert "--to-group" in refused.stderr

    assert run(*replay, "--to-group", "renamed").stdout == "1 replayed\n"
    assert remaining(run, "--group", "g") == ["3"]
