"""Names the places at which a handler is cut, and reports those at which that did harm."""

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
    """Names one place at which a handler's process could die.

    handler: the handler's name.  step: what would have come next, such as "an await" or "a database statement".
    before: the line of that step; None at the handler's end.  after: the line of the step before; None at its start.
    turn: how often the handlers have come to this place, from 1.
    """

    handler: str
    step: str
    before: Line | None
    turn: int
    after: Line | None = field(compare=False)


class UnsafeToRepeat(AssertionError):
    """A story failed after a crash and a second delivery.

    culprits: each cut from which on the story fails, with the story's error.  `cut.after` is the line to mend.
    """

    def __init__(self, culprits: Sequence[tuple[Cut, BaseException]], failed: int, tried: int) -> None:
        self.culprits = culprits
        found = "\n\n".join(_in_words(cut, error) for cut, error in culprits)
        super().__init__(f"the story fails after {failed} of {tried} crashes\n\n{found}")


def _in_words(cut: Cut, error: BaseException) -> str:
    said = "".join(traceback.format_exception_only(error)).strip().partition("\n")[0]
    return (
        f"handler {cut.handler} is not safe to repeat\n"
        f"  if it dies after  {cut.after or 'its start'}\n"
        f"  and before        {cut.before or 'reliamq has stored that it is done'}\n"
        f"  then              {said}"
    )
