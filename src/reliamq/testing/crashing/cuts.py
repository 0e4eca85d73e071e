"""Crash points in a handler, and the report about those that are not safe to repeat."""

from __future__ import annotations

import linecache
import os
import traceback
from collections.abc import Sequence
from dataclasses import dataclass, field

__all__ = ["Cut", "Line", "UnsafeToRepeat"]


@dataclass(frozen=True, slots=True)
class Line:
    """A line of the user's code."""

    file: str
    number: int

    @property
    def text(self) -> str:
        """The line's code, without its indentation."""
        return linecache.getline(self.file, self.number).strip()

    def __str__(self) -> str:
        return f"{self.file.removeprefix(os.getcwd() + os.sep)}:{self.number}: {self.text}"


@dataclass(frozen=True, slots=True)
class Cut:
    """A crash point: one place at which a handler's process could die.

    Attributes:
        handler: The handler's name.
        step: The kind of step that would have run next, such as "an await" or "a database statement".
        before: The line of that step, or None at the end of the handler.
        turn: How many times this place has been reached, starting at 1.
        after: The line of the previous step, or None at the start of the handler.
    """

    handler: str
    step: str
    before: Line | None
    turn: int
    after: Line | None = field(compare=False)


class UnsafeToRepeat(AssertionError):
    """A test scenario failed after a simulated crash and the redelivery.

    Attributes:
        culprits: Each crash point at which the scenario starts to fail, with its error. `cut.after` is the line to fix.
    """

    def __init__(self, culprits: Sequence[tuple[Cut, BaseException]], failed: int, tried: int) -> None:
        self.culprits = culprits
        details = "\n\n".join(_describe(cut, error) for cut, error in culprits)
        super().__init__(f"the story fails after {failed} of {tried} crashes\n\n{details}")


def _describe(cut: Cut, error: BaseException) -> str:
    summary = "".join(traceback.format_exception_only(error)).strip().partition("\n")[0]
    return (
        f"handler {cut.handler} is not safe to repeat\n"
        f"  if it dies after  {cut.after or 'its start'}\n"
        f"  and before        {cut.before or 'reliamq has stored that it is done'}\n"
        f"  then              {summary}"
    )
