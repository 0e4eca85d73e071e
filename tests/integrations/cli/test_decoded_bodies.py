"""`dead-letters show` and `outbox show` decode a body through its topic."""

from __future__ import annotations

import json
import runpy
import shutil
import sqlite3
from contextlib import closing
from pathlib import Path

import anyio
import pytest

from reliamq import Reliamq, outbox
from tests.integrations.cli.conftest import Run
from tests.support.local_app import working
from tests.support.waiting import eventually

APPLICATION = """
from pydantic import BaseModel
from reliamq import DeadLetter, Reliamq
from reliamq.claim_check import ClaimCheck
from reliamq.encryption import Keyring

class Note(BaseModel):
    text: str

app = Reliamq()
notes = app.topic("notes", Note, encryption=Keyring({"a": b"k" * 32}), claim_check=ClaimCheck(threshold_bytes=0))

@app.handler(notes, group="ward", effects="repeatable")
async def read(note: Note) -> None:
    raise DeadLetter("no")
"""


async def fail_and_add(app: Reliamq) -> None:
    notes = app.topics["notes"]
    async with working(app), app.dead_letters() as dead_letters:
        await notes.publish(notes.models[0](text="measles"), id="dead")
        async with app.transaction() as session:
            outbox.add(session, notes, notes.models[0](text="mumps"), id="parked")

        await eventually(dead_letters.list)


@pytest.mark.full
def test_show_decodes_only_with_reveal_and_explains_an_unavailable_store(
    run: Run, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (folder / "notes.py").write_text(APPLICATION)
    (folder / "bodies").mkdir()
    with (folder / "reliamq.toml").open("a") as file:
        file.write(f'[object_store]\nurl = "{(folder / "bodies").as_uri()}"\n')
    monkeypatch.chdir(folder)
    anyio.run(fail_and_add, runpy.run_path("notes.py")["app"])
    with closing(sqlite3.connect("database.db")) as database, database:
        database.execute("UPDATE reliamq_outbox SET parked_at = 1, error = 'refused'")

    hidden = json.loads(run("dead-letters", "show", "notes:app", "dead").stdout)
    dead = json.loads(run("dead-letters", "show", "notes:app", "dead", "--reveal").stdout)
    shutil.rmtree(folder / "bodies")
    parked = json.loads(run("outbox", "show", "notes:app", "parked", "--reveal").stdout)
    without_store = run("dead-letters", "show", "notes:app", "dead", "--reveal")

    assert (hidden["body"], dead["body"], parked["body"]) == (None, '{"text":"measles"}', '{"text":"mumps"}')
    assert parked["content_type"] == "application/vnd.reliamq.encrypted; key=a"
    assert "body_note" not in dead
    assert without_store.returncode == 0
    assert "shown as it is stored" in json.loads(without_store.stdout)["body_note"]
