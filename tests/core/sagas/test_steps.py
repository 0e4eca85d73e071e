"""The effect of a message on an instance, in each phase and on each database."""

from __future__ import annotations

import json
import logging
from datetime import UTC, datetime, timedelta
from typing import Any
from uuid import UUID

import pytest
from sqlalchemy import Engine, event
from sqlalchemy.orm.exc import StaleDataError

from reliamq import Backoff, ConfigurationError, Reliamq, Saga, SagaContext, Topic
from reliamq.sagas.records import SagaTimeout
from reliamq.testing import Stage, crash_matrix, run
from tests.core.sagas.notebook import Add, Begin, Notebook, Noted, Notes, Reminder, replay_all, rows
from tests.support.databases import KINDS, MYSQL
from tests.support.tiers import full, soak

pytestmark = pytest.mark.anyio
ONCE = Backoff(attempts=1)


@pytest.mark.parametrize("url", ["sqlite", *full("psycopg", "asyncpg"), MYSQL], indirect=True)
async def test_an_instance_goes_through_every_phase_once_in_spite_of_duplicates(url: str) -> None:
    notebook = Notebook()
    start = datetime(2030, 1, 1, tzinfo=UTC)

    async with run(notebook.app, database=url, deliver_twice=True, start=start) as stage:
        assert await notebook.saga.load("a") is None
        await notebook.feed(stage, Begin(remind_in=5))
        opened = await notebook.saga.load("a")
        await stage.advance(minutes=5)
        await notebook.feed(stage, Add(note="\0 é 😀", remind_in=5), Add(note="end", complete=True), Add())
        completed = await notebook.saga.load("a")
        history = await rows(notebook.app, "SELECT outcome, message_type, detail FROM reliamq_saga_step ORDER BY step")
        ((sent,),) = await rows(notebook.app, "SELECT sent FROM reliamq_saga_step WHERE step = 1")

        assert opened is not None
        assert (opened.id, opened.started_at, opened.is_completed) == ("a", start, False)
        assert opened.timeouts == {"Reminder": start + timedelta(minutes=5)}
        assert completed is not None
        assert completed.state.notes == ["begin", "reminder begin", "\0 é 😀", "end", "late add"]
        assert (completed.started_at, completed.is_completed, completed.timeouts) == (start, True, {})
        assert [message.note for message in stage.published(notebook.outputs)] == completed.state.notes
        assert (stage.outbox, stage.dead_letters, stage.retried) == ([], [], [])
        assert [(entry["topic"], entry["type"]) for entry in json.loads(sent)] == [("outputs", "Noted")]
        assert history == [
            ("started", "Begin", "set timeout Reminder to 5 minutes"),
            ("handled", "Reminder", None),
            ("handled", "Add", "set timeout Reminder to 5 minutes"),
            ("completed", "Add", "cancelled timeout Reminder"),
            ("late", "Add", None),
        ]


@pytest.mark.parametrize("url", ["psycopg", *full("sqlite"), MYSQL, *soak("psycopg-15")], indirect=True)
async def test_a_step_that_fails_at_its_last_statement_leaves_nothing_behind(url: str) -> None:
    """G1."""
    notebook = Notebook(retry=ONCE)

    def fail(connection: object, cursor: object, statement: str, *_: object) -> None:
        if statement.startswith("DELETE FROM reliamq_outbox_later"):
            raise RuntimeError("the statement has run, and the commit never comes")

    async with run(notebook.app, database=url) as stage:
        await notebook.feed(stage, Begin(remind_in=5))
        before = (await notebook.saga.load("a"), [message.id for message in stage.outbox])

        event.listen(Engine, "after_cursor_execute", fail)
        try:
            await notebook.feed(stage, Add(remind_in=10))
        finally:
            event.remove(Engine, "after_cursor_execute", fail)

        assert (await notebook.saga.load("a"), [message.id for message in stage.outbox]) == before
        assert (len(stage.published(notebook.outputs)), len(stage.dead_letters)) == (1, 1)
        assert await rows(notebook.app, "SELECT step FROM reliamq_saga_step") == [(1,)]

        await replay_all(stage)
        await stage.advance()
        assert await notebook.notes() == ["begin", "add", "reminder add"]


@pytest.mark.full
async def test_a_crash_before_the_commit_repeats_no_effect() -> None:
    notebook = Notebook()

    async def scenario(stage: Stage) -> None:
        await notebook.feed(stage, Begin(remind_in=1))
        await stage.advance()
        assert [message.note for message in stage.published(notebook.outputs)] == ["begin", "reminder begin"]

    crashes = await crash_matrix(notebook.app, scenario)

    assert {crash.handler for crash in crashes} == {"saga.notebook.Begin", "saga.notebook.SagaTimeout"}


@pytest.mark.full
async def test_a_step_that_is_repeated_after_a_conflict_gets_the_original_message() -> None:
    app = Reliamq()
    drafts = app.topic("drafts", Notes)
    saga = Saga("drafts", Notes)
    conflicts = [StaleDataError()]

    @saga.start(drafts, id=lambda _: "a")
    def begin(draft: Notes, context: SagaContext) -> Notes:
        draft.count += 1
        if conflicts:
            raise conflicts.pop()
        return draft

    app.include_saga(saga)
    async with run(app) as stage:
        await stage.publish(drafts, Notes())
        await stage.settled()
        instance = await saga.load("a")

        assert instance is not None
        assert (instance.state.count, stage.retried) == (1, [])


@pytest.mark.full
async def test_a_failed_start_leaves_no_instance_and_is_retried() -> None:
    notebook = Notebook()
    notebook.hook = lambda state, saga: 1 / 0

    async with run(notebook.app) as stage:
        await notebook.feed(stage, Begin(remind_in=5))
        assert (await rows(notebook.app, "SELECT id FROM reliamq_saga"), stage.outbox) == ([], [])

        notebook.hook = lambda state, saga: None
        await stage.advance(seconds=2)
        assert (await notebook.notes(), len(stage.retried)) == (["begin"], 1)


@pytest.mark.full
@pytest.mark.parametrize(
    ("without", "messages", "reason"),
    [
        ("on begin", [Begin(), Begin()], "is already open, and has no function for a Begin in that case; add one"),
        ("on", [Begin(), Add()], "with the decorator @….on, then replay"),
        ("after_completion", [Begin(), Add(complete=True), Add()], "@….after_completion"),
        ("after_completion", [Begin(), Add(complete=True), Begin()], "has completed"),
    ],
)
async def test_a_message_without_a_function_for_the_phase_is_a_dead_letter(
    without: str, messages: list[Begin | Add], reason: str
) -> None:
    """G4."""
    notebook = Notebook(without=[without], sensitive=True)

    async with run(notebook.app) as stage:
        await notebook.feed(stage, *messages)

        (dead,) = stage.dead_letters
        assert "saga 'notebook', id 'a'" in dead.reason
        assert reason in dead.reason
        assert (dead.group, dead.attempts) == ("saga.notebook", 1)
        assert len(await notebook.notes() or ()) == len(messages) - 1


@pytest.mark.full
@pytest.mark.parametrize("url", KINDS, indirect=True)
async def test_ids_compare_exactly(url: str) -> None:
    notebook = Notebook()
    ids = ["a", "A", "á", " a", "😀", "😁", "😀" * 200, "'; --%s:x", str(UUID(int=1)), 7]
    invalid = ["a ", "", "x" * 201, "a\n", None, True, 1.5]

    async with run(notebook.app, database=url) as stage:
        for id in (*ids, *invalid, "7"):
            await stage.publish(notebook.unordered, Begin(id=id))
        await stage.settled()

        assert [await notebook.notes(id) for id in ids] == [["begin"]] * 9 + [["begin", "again begin"]]
        assert await notebook.notes(UUID(int=1)) == ["begin"]
        assert ["the id of a Begin must be" in dead.reason for dead in stage.dead_letters] == [True] * len(invalid)
        with pytest.raises(ConfigurationError, match="trailing space"):
            await notebook.saga.load("a ")


# --- timeouts --------------------------------------------------------------------------------------------------------


@pytest.mark.full
async def test_a_timeout_is_replaced_or_cancelled_in_the_outbox() -> None:
    notebook = Notebook()

    async with run(notebook.app) as stage:
        await notebook.feed(stage, Begin(remind_in=1), Add(note="second", remind_in=10))
        await notebook.feed(stage, Begin(id="b", remind_in=1), Add(id="b", cancel=True), Add(id="b", cancel=True))
        await notebook.feed(stage, Begin(id="c"), Add(id="c", remind_in=1, complete=True))
        assert [b"second" in message.body for message in stage.outbox] == [False]

        await stage.advance(minutes=9)
        assert await notebook.notes() == ["begin", "second"]
        await stage.advance()
        assert [message for message in stage.published(notebook.outputs) if "reminder" in message.note] == [
            Noted(id="a", note="reminder second")
        ]


@pytest.mark.full
async def test_a_timeout_function_can_set_its_own_timeout_again() -> None:
    notebook = Notebook()

    def repeat(state: Notes, saga: SagaContext) -> None:
        if state.count < 3:
            saga.set_timeout(Reminder(note="x"), timedelta(days=40))

    notebook.hook = repeat
    async with run(notebook.app) as stage:
        await notebook.feed(stage, Begin())
        await stage.advance()

        assert await notebook.notes() == ["begin", "reminder x", "reminder x"]


@pytest.mark.full
@pytest.mark.parametrize(
    ("message", "detail"),
    [
        (Add(cancel=True), "it was cancelled or replaced"),
        (Add(remind_in=60), "it was cancelled or replaced"),
        (Add(complete=True), "the instance had completed"),
    ],
)
async def test_a_timeout_that_was_already_sent_is_skipped_once_it_is_obsolete(message: Add, detail: str) -> None:
    """G6."""
    notebook = Notebook(retry=Backoff(first=timedelta(minutes=5), jitter=0))

    async with run(notebook.app) as stage:
        await notebook.feed(stage, Begin(remind_in=1))
        notebook.hook = lambda state, saga: 1 / 0  # keeps the timeout on the broker
        await stage.advance(minutes=1)
        notebook.hook = lambda state, saga: None
        await notebook.feed(stage, message)
        await stage.advance(minutes=10)

        assert (await notebook.notes(), len(stage.retried), stage.dead_letters) == (["begin", "add"], 1, [])
        last = await rows(notebook.app, "SELECT outcome, message_type, detail FROM reliamq_saga_step WHERE step = 3")
        assert last == [("skipped", "Reminder", detail)]


@pytest.mark.full
async def test_the_timeout_of_a_deleted_instance_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    notebook = Notebook()

    async with run(notebook.app) as stage:
        await stage.publish(
            notebook.app.topics["saga.notebook"], SagaTimeout(saga_id="a", type="Reminder", timeout_id="1")
        )
        await stage.settled()

        assert (await notebook.notes(), stage.dead_letters) == (None, [])
    assert "skipping timeout 'Reminder', because instance 'a' has expired" in caplog.text


# --- the context -----------------------------------------------------------------------------------------------------


@pytest.mark.full
async def test_a_sent_message_is_a_snapshot_with_its_headers_delay_and_cause() -> None:
    notebook = Notebook()

    def send(state: Notes, saga: SagaContext) -> None:
        message = Noted(id="a", note="as sent")
        saga.send(notebook.outputs, message, headers={"reason": "test"}, delay=timedelta(hours=1))
        message.note = "changed"
        saga.complete()

    notebook.hook = send
    async with run(notebook.app) as stage:
        await stage.publish(notebook.inputs, Begin(), id="first")
        await stage.settled()
        (delayed,) = stage.outbox
        await stage.advance()

        assert (delayed.headers["reason"], delayed.causation_id) == ("test", "first")
        assert stage.published(notebook.outputs)[-1].note == "as sent"


@pytest.mark.full
async def test_a_misused_context_or_an_invalid_state_stores_nothing_and_names_the_fix() -> None:
    notebook = Notebook(retry=ONCE)
    minute = timedelta(minutes=1)
    contexts: list[SagaContext] = []
    mistakes: dict[str, Any] = {
        "app.include(": lambda state, saga: saga.send(Topic("outputs", Noted), Noted(id="a", note="")),
        "is not one of": lambda state, saga: saga.send(notebook.outputs, Add()),
        "its id must be": lambda state, saga: saga.send(notebook.outputs, Noted(id="a", note=""), id=""),
        "no function for timeout Add": lambda state, saga: saga.set_timeout(Add(), minute),
        "an instance of a model": lambda state, saga: saga.set_timeout(Reminder, minute),
        "write timedelta(seconds=60)": lambda state, saga: saga.set_timeout(Reminder(note=""), 60),
        "100 years at most": lambda state, saga: saga.set_timeout(Reminder(note=""), timedelta.max),
        "over the limit of 65,536": lambda state, saga: saga.set_timeout(Reminder(note="x" * 70_000), minute),
        "the class of a timeout": lambda state, saga: saga.cancel_timeout(Reminder(note="")),
        "on a completed instance": lambda state, saga: (saga.complete(), saga.set_timeout(Reminder(note=""), minute)),
        "a function that has returned": lambda state, saga: contexts[0].complete(),
        "over the limit of 1,048,576": lambda state, saga: state.notes.append("x" * 2**20),
        "field 'count': Input should be greater": lambda state, saga: setattr(state, "count", -1),
        "field 'notes.2'": lambda state, saga: state.notes.append(None),
    }

    async with run(notebook.app) as stage:
        notebook.hook = lambda state, saga: contexts.append(saga)
        await notebook.feed(stage, Begin())

        for expected, mistake in mistakes.items():
            notebook.hook = mistake
            await notebook.feed(stage, Add())
            assert expected in stage.dead_letters[-1].reason

        assert (await notebook.notes(), len(stage.published(notebook.outputs))) == (["begin"], 1)


@pytest.mark.full
async def test_a_sensitive_saga_keeps_its_state_out_of_logs_and_dead_letters(caplog: pytest.LogCaptureFixture) -> None:
    notebook = Notebook(retry=ONCE, sensitive=True)
    secret = "4111" + "-1111"
    caplog.set_level(logging.INFO, "reliamq")

    async with run(notebook.app) as stage:
        await notebook.feed(stage, Begin(note=secret))
        notebook.hook = lambda state, saga: int(state.notes[0])
        await notebook.feed(stage, Add())

        (dead,) = stage.dead_letters
        assert dead.reason == "ValueError"
        assert secret not in dead.traceback + caplog.text
