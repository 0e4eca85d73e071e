"""Reads the dead letters that tests of codecs and tenants produce."""

from reliamq import DeadLetterRecord, Reliamq
from tests.support.waiting import eventually


async def dead_letters_of(app: Reliamq, at_least: int = 0) -> list[DeadLetterRecord]:
    """Return an application's dead letters, as soon as there are enough."""
    async with app.dead_letters() as queue:

        async def has_enough() -> bool:
            return len(await queue.list()) >= at_least

        await eventually(has_enough)
        return list(await queue.list())
