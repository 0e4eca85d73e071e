"""Several timeouts of one type, and timeouts whose model changes while they are pending (G5, G6)."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

import pytest
from pydantic import AliasChoices, BaseModel, ConfigDict, Field, model_validator

from reliamq import Backoff, Reliamq, Saga, SagaContext, Settings
from reliamq.testing import Stage, run
from tests.core.sagas.notebook import Add, Begin, Notebook, Notes, Reminder, replay_all, rows
from tests.support.databases import MYSQL

pytestmark = pytest.mark.anyio
MINUTE = timedelta(minutes=1)


@pytest.mark.full
async def test_setting_a_timeout_again_in_one_step_is_reported(caplog):
    notebook = Notebook()
    notebook.hook = lambda state, saga: [saga.set_timeout(Reminder(note=""), count * MINUTE) for count in (1, 2, 3)]

    async with run(notebook.app) as stage:
        await notebook.feed(stage, Begin())
        ((detail,),) = await rows(notebook.app, "SELECT detail FROM reliamq_saga_step")

    assert detail.split("; ") == [
        "replaced timeout Reminder, which this step had set to 1 minute",
        "replaced timeout Reminder, which this step had set to 2 minutes",
        "set timeout Reminder to 3 minutes",
    ]
    assert [record.levelname for record in caplog.records if "name=" in record.getMessage()] == ["WARNING"]


@pytest.mark.full
@pytest.mark.parametrize("url", ["sqlite", "psycopg", MYSQL], indirect=True)
async def test_named_timeouts_are_set_replaced_and_cancelled_separately(url, caplog):
    notebook = Notebook()

    def hook(state: Notes, saga: SagaContext) -> None:
        if state.count == 1:
            for minutes, name in enumerate([0, "#b", "c"], start=1):
                saga.set_timeout(Reminder(note=str(name)), minutes * MINUTE, name=name)
        elif state.count == 2:
            saga.set_timeout(Reminder(note="later"), 9 * MINUTE, name="0")
            saga.cancel_timeout(Reminder, name="c")

    notebook.hook = hook
    async with run(notebook.app, database=url) as stage:
        await notebook.feed(stage, Begin(remind_in=5), Add(cancel=True))
        instance = await notebook.saga.load("a")
        assert instance is not None
        assert set(instance.timeouts) == {"Reminder#0", "Reminder##b"}
        ((detail,),) = await rows(notebook.app, "SELECT detail FROM reliamq_saga_step WHERE step = 2")
        assert "replaced timeout Reminder#0" in detail

        await stage.advance()
        assert await notebook.notes() == ["begin", "add", "reminder #b", "reminder later"]
        assert "more than once" not in caplog.text


@pytest.mark.full
@pytest.mark.parametrize("name", ["", "x" * 201, 1.5])
async def test_an_invalid_name_is_refused(name):
    notebook = Notebook(retry=Backoff(attempts=1))
    notebook.hook = lambda state, saga: saga.set_timeout(Reminder(note=""), MINUTE, name=name)

    async with run(notebook.app) as stage:
        await notebook.feed(stage, Begin())
        assert "timeout Reminder: name must be" in stage.dead_letters[0].reason


@pytest.mark.parametrize("url", [MYSQL], indirect=True)
async def test_the_history_of_thousands_of_replacements_fits_its_column(url):
    notebook = Notebook()
    notebook.hook = lambda state, saga: [saga.set_timeout(Reminder(note=""), MINUTE) for _ in range(2000)]

    async with run(notebook.app, database=url) as stage:
        await notebook.feed(stage, Begin())
        assert await notebook.notes() == ["begin"]


class Renamed(BaseModel):
    cents: int = 0


class Strict(Renamed):
    model_config = ConfigDict(extra="forbid")


class Aliased(BaseModel):
    cents: int = Field(default=0, validation_alias=AliasChoices("cents", "amount"))


class Converted(Renamed):
    @model_validator(mode="before")
    @classmethod
    def convert(cls, fields: dict[str, Any]) -> dict[str, Any]:
        return {"cents": int(fields["amount"])} if "amount" in fields else fields


class Refunds:
    def __init__(self, model: type[BaseModel]) -> None:
        self.app = Reliamq(Settings(broker="memory://"))
        self.inputs = self.app.topic("inputs", Begin)
        self.refunded: list[int] = []
        refunds = Saga("refunds", Notes)

        @refunds.start(self.inputs, id=lambda message: message.id)
        def begin(message: Begin, saga: SagaContext) -> Notes:
            saga.set_timeout(model(cents=2500), MINUTE)
            return Notes()

        def refund(timeout: Any, state: Notes, saga: SagaContext) -> None:
            self.refunded.append(timeout.cents)

        refund.__annotations__["timeout"] = model
        refunds.timeout(refund)
        self.app.include_saga(refunds)

    async def start_with_former_field_name(self, stage: Stage) -> None:
        await stage.publish(self.inputs, Begin())
        await stage.settled()
        await rows(self.app, "UPDATE reliamq_saga SET timeouts = replace(timeouts, 'cents', 'amount')")


@pytest.mark.full
@pytest.mark.parametrize("model", [Renamed, Strict])
async def test_a_timeout_never_runs_without_one_of_its_fields(model):
    refunds = Refunds(model)

    async with run(refunds.app) as stage:
        await refunds.start_with_former_field_name(stage)
        await stage.advance(minutes=2)
        assert (refunds.refunded, len(stage.dead_letters)) == ([], 0)  # a newer worker may come

        await stage.advance()
        assert f"it has a field 'amount' that {model.__name__} lacks" in stage.dead_letters[0].reason

        await rows(refunds.app, "UPDATE reliamq_saga SET timeouts = replace(timeouts, 'amount', 'cents')")
        await replay_all(stage)
        assert refunds.refunded == [2500]


@pytest.mark.full
@pytest.mark.parametrize("model", [Aliased, Converted])
async def test_a_timeout_may_read_a_field_under_its_former_name(model):
    refunds = Refunds(model)

    async with run(refunds.app) as stage:
        await refunds.start_with_former_field_name(stage)
        await stage.advance()

    assert refunds.refunded == [2500]
