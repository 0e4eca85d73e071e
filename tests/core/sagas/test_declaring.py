"""Mistakes in the declaration of a saga are reported where they are made."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import nullcontext
from datetime import timedelta
from typing import Any

import pytest

from reliamq import ConfigurationError, Reliamq, Saga, SagaContext, Settings, Topic
from reliamq.asyncapi import document_of
from reliamq.testing import run
from tests.core.sagas.notebook import Add, Begin, Notebook, Noted, Notes, Reminder
from tests.support.timeouts import PROGRAM_TIMEOUT_SECONDS


def begin(message: Begin, saga: SagaContext) -> Notes:
    return Notes()


def get_id(message: Any) -> Any:
    return message.id


async def is_async(message: Add, state: Notes, saga: SagaContext) -> None: ...
def lacks_the_state(message: Add, saga: SagaContext) -> None: ...
def has_keywords(message: Add, state: Notes, *, saga: SagaContext) -> None: ...
def is_swapped(message: Add, saga: SagaContext, state: Notes) -> None: ...
def has_another_state(message: Add, state: Noted, saga: SagaContext) -> None: ...
def has_no_type(message: Any, state: Notes, saga: SagaContext) -> None: ...
def takes_a_batch(messages: list[Add], state: Notes, saga: SagaContext) -> None: ...
def takes_another_message(message: Noted, state: Notes, saga: SagaContext) -> None: ...
def takes_text(timeout: str, state: Notes, saga: SagaContext) -> None: ...
def remind(timeout: Reminder, state: Notes, saga: SagaContext) -> None: ...


def is_generator(message: Add, state: Notes, saga: SagaContext) -> Iterator[None]:
    yield


def startable(**options: Any) -> tuple[Saga[Notes], Topic[Begin | Add]]:
    saga = Saga("notebook", Notes, **options)
    topic = Topic("inputs", Begin, Add)
    saga.start(topic, id=get_id)(begin)
    return saga, topic


@pytest.mark.parametrize(
    ("function", "problem"),
    [
        (is_async, "call="),
        (is_generator, "generator"),
        (lacks_the_state, r"exactly these positional parameters: \(message, state: Notes, saga: SagaContext\)"),
        (has_keywords, "exactly these positional parameters"),
        (is_swapped, "wrong type"),
        (has_another_state, "wrong type"),
        (has_no_type, "the class of its message"),
        (takes_a_batch, "the class of its message"),
        (takes_another_message, "takes Noted, but topic 'inputs' has Begin or Add"),
    ],
)
def test_a_function_with_another_signature_is_refused(function: Any, problem: str) -> None:
    saga, topic = startable()

    with pytest.raises(ConfigurationError, match=problem):
        saga.on(topic, id=get_id)(function)


@pytest.mark.parametrize(
    "option",
    [
        {"name": "a b"},
        {"name": "x" * 146},
        {"state": dict},
        {"state": Notes()},
        {"version": 0},
        {"version": 2**31},
        {"retention": 30},
        {"retention": timedelta(0)},
        {"sensitive": "yes"},
        {"retry": 3},
        {"concurrency": 0},
        {"broker": ""},
    ],
)
def test_an_invalid_option_is_named(option: dict[str, Any]) -> None:
    arguments: dict[str, Any] = {"name": "notebook", "state": Notes, **option}

    with pytest.raises(ConfigurationError, match=f"{next(iter(option))} must"):
        Saga(**arguments)


def test_conflicting_declarations_are_refused() -> None:
    saga: Any
    saga, topic = startable(version=2)
    saga.timeout(remind)
    saga.upcast(1)(dict)
    mistakes = {
        "two @….start functions for Begin": lambda: saga.start(topic, id=get_id)(begin),
        "two @….timeout functions for Reminder": lambda: saga.timeout(remind),
        "a timeout is a pydantic model": lambda: saga.timeout(takes_text),
        "two topics named 'inputs'": lambda: saga.start(Topic("inputs", Begin), id=get_id)(begin),
        "id must be a plain function": lambda: saga.on(topic, id="id"),
        "topic must be a Topic": lambda: saga.on("inputs", id=get_id),
        "registered twice": lambda: saga.upcast(1)(dict),
        "less than the saga's version=2": lambda: saga.upcast(2),
    }

    for problem, mistake in mistakes.items():
        with pytest.raises(ConfigurationError, match=problem):
            mistake()


def test_a_saga_is_included_once_complete_and_under_a_free_name() -> None:
    app: Any = Reliamq()
    saga, _ = startable()
    app.include_saga(saga)
    own_transactions: Any = nullcontext
    mistakes = {
        "must be a Saga": lambda: app.include_saga(Notes),
        "could never start": lambda: app.include_saga(Saga("empty", Notes)),
        "already a saga or a topic 'saga.notebook'": lambda: app.include_saga(startable()[0]),
        "belongs to one application": lambda: Reliamq().include_saga(saga),
        "because it would never run": lambda: saga.timeout(remind),
        "remove transactions=": lambda: Reliamq(transactions=own_transactions).include_saga(startable()[0]),
    }

    for problem, mistake in mistakes.items():
        with pytest.raises(ConfigurationError, match=problem):
            mistake()


@pytest.mark.anyio
async def test_a_saga_needs_an_application_with_a_database() -> None:
    with pytest.raises(ConfigurationError, match="include_saga"):
        await startable()[0].load("a")

    with pytest.raises(ConfigurationError, match="needs a database"):
        async with Notebook().app:
            pass


@pytest.mark.full
@pytest.mark.anyio
async def test_a_wrong_result_or_conflicting_ids_are_dead_letters() -> None:
    app = Reliamq(Settings(broker="memory://results"))
    saga: Any
    saga, topic = startable()
    others = Topic("others", Begin)

    def returns_a_copy(message: Add | Begin, state: Notes, saga: SagaContext) -> Notes:
        return state.model_copy(update={"count": 1})

    def returns_nothing(message: Begin, saga: SagaContext) -> None: ...

    saga.on(topic, id=lambda message: message.id.lower())(returns_a_copy)
    saga.start(others, id=get_id)(returns_nothing)
    app.include_saga(saga)

    async with run(app) as stage:
        for message in (Begin(), Add(), Begin(id="B")):
            await stage.publish(topic, message)
            await stage.settled()
        await stage.publish(others, Begin(id="c"))
        await stage.settled()

        copy, ids, nothing = (dead.reason for dead in stage.dead_letters)
        assert "returned Notes; change the state in place" in copy
        assert "differs between start and on" in ids
        assert "returned NoneType; return the initial Notes" in nothing


def test_a_sensitive_topic_makes_the_saga_sensitive() -> None:
    saga, _ = startable()
    before = saga.sensitive
    saga.start(Topic("secret", Begin, sensitive=True), id=get_id)(begin)

    assert (before, saga.sensitive) == (False, True)


def test_the_options_reach_the_handlers_and_the_topic_of_the_timeouts() -> None:
    app = Notebook(concurrency=3, broker="timers").app

    assert {(handler.group, handler.effects, handler.concurrency) for handler in app.handlers} == {
        ("saga.notebook", "transaction", 3)
    }
    assert app.topics["saga.notebook"].broker == "timers"


def test_asyncapi_has_the_sagas_group_but_not_its_internal_topic() -> None:
    document = document_of(Notebook().app, title="notebook")

    assert list(document["channels"]) == ["inputs", "outputs", "unordered"]
    assert "receive.inputs.by.saga.notebook" in document["operations"]


@pytest.mark.full
def test_importing_sagas_does_not_load_sqlalchemy() -> None:
    program = "import sys; from reliamq import Reliamq, Saga; Reliamq(); assert 'sqlalchemy' not in sys.modules"

    subprocess.run([sys.executable, "-c", program], check=True, timeout=PROGRAM_TIMEOUT_SECONDS)
