"""Dead letters of one application on a broker that others use too (C5)."""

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

PLACES = [("orders", "g"), ("orders", "of another"), ("mails", "g"), ("orders", "g")]
"""The application has a topic 'orders' with a group 'g'."""


@pytest.fixture
def dead(folder: Path) -> list[str]:
    """The ids of four dead letters; the first and the last are the application's."""
    return anyio.run(_give_up, Reliamq(Settings(broker=f"embedded:///{folder}/broker.db")))


async def _give_up(app: Reliamq) -> list[str]:
    async with app, app.backend.dead_letters() as dead_letters:
        for number, (topic, group) in enumerate(PLACES):
            message = Message(topic, b"{}", str(number), "Order", "a shop", datetime.now(UTC))
            record = DeadLetterRecord(message, group, "handle", "ValueError: no", "", 3, datetime.now(UTC), "1")
            await dead_letters.add([record], deadline=anyio.current_time() + 30)
    return [str(number) for number in range(len(PLACES))]


def left(run: Run, *arguments: str) -> list[str]:
    done = run("dead-letters", "list", "--app", "orders:app", "--json", *arguments)
    assert done.returncode == 0, done.stderr
    return [one["message"] for one in json.loads(done.stdout)]


def test_only_the_applications_own_are_listed_and_dropped_unless_others_are_named(run: Run, dead: list[str]) -> None:
    assert left(run) == ["0", "3"]
    assert left(run, "--limit", "2") == ["0", "3"]

    dropped = run("dead-letters", "drop", "--all", "--app", "orders:app")

    assert dropped.stdout == "2 dropped\n"
    assert "skipped 1 not owned by this application; select with --topic mails --group g" in dropped.stderr
    assert left(run) == []
    assert left(run, "--topic", "orders", "--group", "of another") == ["1"]
    assert left(run, "--topic", "mails") == ["2"]


def test_an_id_names_the_applications_own_alone(run: Run, dead: list[str]) -> None:
    refused = run("dead-letters", "drop", "0", "1", "--app", "orders:app")
    named = run("dead-letters", "drop", "1", "--app", "orders:app", "--group", "of another")

    assert (refused.returncode, named.stdout) == (2, "1 dropped\n")
    assert "no dead letter with id 1; nothing was done" in refused.stderr
    assert left(run) == ["0", "3"]


@pytest.mark.parametrize(
    ("arguments", "answer", "code", "still_there"),
    [
        (["drop", "--all"], b"n\n", 1, ["0", "3"]),
        (["drop", "0"], b"y\n", 0, ["3"]),
        (["drop", "--all", "--yes"], b"", 0, []),
        (["replay", "--all"], b"n\n", 1, ["0", "3"]),
    ],
)
def test_who_sits_at_a_terminal_is_asked_first(
    run: Run, folder: Path, dead: list[str], arguments: list[str], answer: bytes, code: int, still_there: list[str]
) -> None:
    ours, theirs = pty.openpty()
    os.write(ours, answer)
    command = [*RELIAMQ, "dead-letters", *arguments, "--app", "orders:app"]
    done = subprocess.run(command, cwd=folder, stdin=theirs, capture_output=True, text=True, timeout=60)
    os.close(ours)
    os.close(theirs)

    assert done.returncode == code, done.stderr
    asked = f"{2 if '--all' in arguments else 1} " in done.stdout
    assert asked == (bool(answer) or "--yes" in arguments)
    assert left(run) == still_there


def test_the_body_of_a_sensitive_topic_is_shown_only_on_request(run: Run, dead: list[str], folder: Path) -> None:
    source = folder / "orders.py"
    source.write_text(source.read_text().replace("max_message_bytes=1000", "sensitive=True"))

    hidden = run("dead-letters", "show", dead[0], "--app", "orders:app")
    revealed = run("dead-letters", "show", dead[0], "--app", "orders:app", "--reveal")

    assert json.loads(hidden.stdout)["body"] is None
    assert "--reveal" in hidden.stderr
    assert json.loads(revealed.stdout)["body"] == "{}"
