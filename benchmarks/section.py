"""A generated section of the manual. It depends only on its own parts, and says when and where they were measured."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

from benchmarks.markdown import bullets, paragraph, unbreakable, version_list
from benchmarks.parts import GROUPS
from benchmarks.results import Results


@dataclass(frozen=True)
class Section:
    """The text from one second-level heading to the next.

    Attributes:
        heading: Its first line.
        group: The name of its parts in `GROUPS`.
        body: Yields its paragraphs and tables.
        page: Its file in the repository.
        has_rounds: Whether its figures need `MIN_ROUNDS`.
    """

    heading: str
    group: str
    body: Callable[[Results], Iterator[str]]
    page: str = "docs/about/performance.md"
    has_rounds: bool = False

    @property
    def parts(self) -> Sequence[str]:
        return GROUPS[self.group]

    def missing_parts(self, results: Results) -> list[str]:
        return [part for part in self.parts if part not in results or results[part].failure]

    def check_publishable(self, results: Results) -> None:
        """Raise `NotPublishable` unless its results meet the conditions for publication."""
        own = results.only(self.parts)
        for result in own.values():
            result.run.check_publishable()
        if self.has_rounds:
            own.check_rounds()

    def __call__(self, results: Results) -> Iterator[str]:
        """Yield its blocks, or nothing if none of its parts has run."""
        if not (own := results.only(self.parts)):
            return

        yield self.heading
        yield from self.body(own)
        yield bullets(*own.failures(), *own.repetitions())
        command = unbreakable(f"`make bench PARTS={self.group}`")
        yield paragraph(f"Measured with {command} {own.origin()}. {version_list(own.versions())}")
