"""A saga whose state or timeout does not read back equal keeps running, and reports the field."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

import pytest
from pydantic import BaseModel

from reliamq import Reliamq, Saga, SagaContext, Settings
from reliamq.testing import run
from tests.core.sagas.notebook import Begin, rows

pytestmark = pytest.mark.anyio


class Packing(BaseModel):
    lines: dict[Any, Any]
    exact: dict[int, bool]


class Overdue(BaseModel):
    parcels: dict[str, Packing]


@pytest.mark.full
async def test_a_field_that_reads_back_differently_is_logged_without_its_data(caplog):
    app = Reliamq(Settings(broker="memory://"))
    inputs = app.topic("inputs", Begin)
    packing = Saga("packing", Packing, sensitive=True)

    @packing.start(inputs, id=lambda message: message.id)
    def begin(message: Begin, saga: SagaContext) -> Packing:
        state = Packing(lines={1: False}, exact={1: False})
        saga.set_timeout(Overdue(parcels={"secret": state}), timedelta(days=1))
        return state

    @packing.timeout
    def overdue(timeout: Overdue, state: Packing, saga: SagaContext) -> None: ...

    app.include_saga(packing)
    async with run(app) as stage:
        for id in "ab":
            await stage.publish(inputs, Begin(id=id))
        await stage.settled()
        history = await rows(app, "SELECT detail FROM reliamq_saga_step")

    errors = [record.getMessage() for record in caplog.records if record.levelname == "ERROR"]
    assert len(errors) == 2
    assert "field Overdue.parcels.lines does not read back equal" in errors[0]
    assert "field Packing.lines does not read back equal" in errors[1]
    assert ["field Packing.lines" in detail for (detail,) in history] == [True, True]
    assert "secret" not in f"{errors} {history}"
