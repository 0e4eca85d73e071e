"""Random messages, duplicates and waits leave each instance as a simple model predicts (G1, G3, G4, G6)."""

from __future__ import annotations

import random
from dataclasses import dataclass, field

import pytest

from reliamq.testing import run
from tests.core.sagas.notebook import Add, Begin, Notebook
from tests.support.databases import MYSQL

pytestmark = pytest.mark.anyio
EVENTS = 40


@dataclass
class Expected:
    """One instance. Each round of the test takes a minute."""

    notes: list[str] = field(default_factory=list)
    is_completed: bool = False
    reminder: tuple[int, str] | None = None
    early: Add | None = None

    def receive(self, message: Begin | Add, minute: int) -> None:
        if self.is_completed:
            self.notes.append(f"late {message.note}")
        elif isinstance(message, Begin) and self.notes:
            self.notes.append(f"again {message.note}")
        elif isinstance(message, Add) and not self.notes:
            self.early = message
        else:
            self._apply(message, minute)

    def _apply(self, message: Begin | Add, minute: int) -> None:
        self.notes.append(message.note)
        if isinstance(message, Add) and message.cancel:
            self.reminder = None
        if message.remind_in is not None:
            self.reminder = (minute + message.remind_in, message.note)
        if isinstance(message, Add) and message.complete:
            self.is_completed = True
            self.reminder = None

    def reach(self, minute: int) -> None:
        if self.early is not None and self.notes:
            self._apply(self.early, minute)
            self.early = None
        if self.reminder is not None and self.reminder[0] <= minute:
            self.notes.append(f"reminder {self.reminder[1]}")
            self.reminder = None


def random_message(generator: random.Random, id: str, note: str, expected: Expected) -> Begin | Add:
    remind_in = generator.choice([None, 2, 5, 9])
    if expected.early is not None or generator.random() < (0.15 if expected.notes else 0.6):
        return Begin(id=id, note=note, remind_in=remind_in)

    # The time of an early message's retry is not specified, so it sets no timeout
    remind_in = remind_in if expected.notes else None
    cancel = generator.random() < 0.25
    return Add(id=id, note=note, remind_in=remind_in, cancel=cancel, complete=generator.random() < 0.15)


@pytest.mark.full
@pytest.mark.parametrize(
    ("url", "seed"),
    [
        ("sqlite", 0),
        pytest.param("sqlite", 1, marks=pytest.mark.soak),
        pytest.param("psycopg", 2, marks=pytest.mark.soak),
        pytest.param("aiomysql", 3, marks=[pytest.mark.soak, *MYSQL.marks]),
    ],
    indirect=["url"],
)
async def test_each_instance_ends_as_the_model_predicts(url: str, seed: int) -> None:
    generator = random.Random(seed)
    notebook = Notebook()
    model = {id: Expected() for id in "abcdef"}

    async with run(notebook.app, database=url) as stage:
        for minute in range(EVENTS):
            id = generator.choice(list(model))
            message = random_message(generator, id, str(minute), model[id])
            stage.deliver_twice = generator.random() < 0.5

            await stage.publish(generator.choice([notebook.inputs, notebook.unordered]), message)
            await stage.advance(seconds=60.1)
            model[id].receive(message, minute)
            for expected in model.values():
                expected.reach(minute + 1)

        published = stage.published(notebook.outputs)
        for id, expected in model.items():
            instance = await notebook.saga.load(id)
            assert instance is not None
            assert (instance.state.notes, instance.is_completed) == (expected.notes, expected.is_completed)
            assert bool(instance.timeouts) == (expected.reminder is not None)
            assert [message.note for message in published if message.id == id] == expected.notes

        assert len(stage.outbox) == sum(expected.reminder is not None for expected in model.values())
        assert (stage.retried, stage.dead_letters) == ([], [])
