"""Records why the follow-up messages of an application may repeat after a restore."""

from __future__ import annotations

from collections.abc import Sequence

from reliamq.handlers import Handler
from reliamq.history.storage.sources import Source
from reliamq.stores.progress_table.notices import NoticeRows
from reliamq.topics.derived_ids import RepeatRisk, risks_of

__all__ = ["describe_risks", "record_risks"]


def describe_risks(handlers: Sequence[Handler]) -> set[tuple[str, RepeatRisk]]:
    """Return each group with each of its risks, by what the handlers declare and what they have done so far."""
    risks: set[tuple[str, RepeatRisk]] = set()

    for handler in handlers:
        risks.update((handler.group, risk) for risk in risks_of(handler.topic, handler.group))
        if handler.effects == "lease":
            risks.add((handler.group, RepeatRisk.LEASE))
        if handler.effects == "transaction" and handler.takes_list:
            risks.add((handler.group, RepeatRisk.LIST))

    return risks


async def record_risks(source: Source, handlers: Sequence[Handler]) -> None:
    """See `NoticeRows.record`. An application without handlers sends no follow-up messages, and records nothing."""
    if handlers:
        await NoticeRows(source.engine, source.tables).record(describe_risks(handlers))
