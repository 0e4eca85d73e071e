"""A saga whose messages control its functions, and helpers that read its tables."""

from __future__ import annotations

import uuid
from collections.abc import Callable, Collection
from datetime import timedelta
from typing import Any

from pydantic import BaseModel, Field
from sqlalchemy import text

from reliamq import Reliamq, Saga, SagaContext, Settings
from reliamq.testing import Stage


class Begin(BaseModel):
    id: Any = "a"
    note: str = "begin"
    remind_in: int | None = None


class Add(BaseModel):
    id: Any = "a"
    note: str = "add"
    remind_in: int | None = None
    cancel: bool = False
    complete: bool = False


class Noted(BaseModel):
    id: str
    note: str


class Reminder(BaseModel):
    note: str


class Notes(BaseModel):
    notes: list[str] = []
    count: int = Field(default=0, ge=0)


class Notebook:
    """An application whose saga records and publishes the note of each message.

    Args:
        without: The decorators to leave out: "on begin", "on" or "after_completion".
        url: The database, if the test does not use the harness.
        app: Replaces the application.
        **options: For the saga.

    Attributes:
        hook: Called at the end of each function.
    """

    def __init__(
        self, *, without: Collection[str] = (), url: str | None = None, app: Reliamq | None = None, **options: Any
    ) -> None:
        self.app = app or Reliamq(Settings(broker=f"memory://{uuid.uuid4().hex}", database=url))
        self.inputs = self.app.topic("inputs", Begin, Add, key=lambda message: repr(message.id))
        self.unordered = self.app.topic("unordered", Begin, Add)
        self.outputs = self.app.topic("outputs", Noted, groups=["readers"])
        self.saga = Saga("notebook", Notes, **options)
        self.hook: Callable[[Notes, SagaContext], object] = lambda state, saga: None

        for topic in (self.inputs, self.unordered):
            self.saga.start(topic, id=lambda message: message.id)(self.begin)
            if "on begin" not in without:
                self.saga.on(topic, id=lambda message: message.id)(self.begin_again)
            if "on" not in without:
                self.saga.on(topic, id=lambda message: message.id)(self.add)
            if "after_completion" not in without:
                self.saga.after_completion(topic, id=lambda message: message.id)(self.late)

        self.saga.timeout(self.remind)
        self.app.include_saga(self.saga)

    def begin(self, message: Begin, saga: SagaContext) -> Notes:
        state = Notes()
        self.add(Add(note=message.note, remind_in=message.remind_in), state, saga)
        return state

    def begin_again(self, message: Begin, state: Notes, saga: SagaContext) -> None:
        self._note(f"again {message.note}", state, saga)

    def add(self, message: Add, state: Notes, saga: SagaContext) -> None:
        if message.cancel:
            saga.cancel_timeout(Reminder)
        if message.remind_in is not None:
            saga.set_timeout(Reminder(note=message.note), timedelta(minutes=message.remind_in))
        if message.complete:
            saga.complete()
        self._note(message.note, state, saga)

    def late(self, message: Begin | Add, state: Notes, saga: SagaContext) -> None:
        self._note(f"late {message.note}", state, saga)

    def remind(self, timeout: Reminder, state: Notes, saga: SagaContext) -> None:
        self._note(f"reminder {timeout.note}", state, saga)

    def _note(self, note: str, state: Notes, saga: SagaContext) -> None:
        state.notes.append(note)
        state.count += 1
        saga.send(self.outputs, Noted(id=saga.id, note=note))
        self.hook(state, saga)

    async def feed(self, stage: Stage, *messages: Begin | Add, tenant: str | None = None) -> None:
        """Publish each message, and let it be handled before the next."""
        for message in messages:
            await stage.publish(self.inputs, message, tenant=tenant)
            await stage.settled()

    async def notes(self, id: Any = "a", tenant: str | None = None) -> list[str] | None:
        instance = await self.saga.load(id, tenant=tenant)
        return None if instance is None else instance.state.notes


async def rows(app: Reliamq, statement: str, tenant: str | None = None, **values: object) -> list[tuple[Any, ...]]:
    """Commit a statement in the database of an open application, and return its rows."""
    async with app.transaction(tenant=tenant) as session:
        result = await (await session.connection()).execute(text(statement), values)
        return [tuple(row) for row in result] if result.returns_rows else []


async def replay_all(stage: Stage) -> None:
    async with stage.app.dead_letters() as dead_letters:
        await dead_letters.replay(await dead_letters.list())
    await stage.settled()
