"""What a topic leaves on the previous broker after its cutover: long retries, delayed messages and dead letters."""

from __future__ import annotations

import logging
import time
from collections.abc import Collection, Mapping, Sequence
from contextlib import aclosing
from dataclasses import replace
from datetime import timedelta

from reliamq.brokers.backlog import list_pending
from reliamq.parts.paging import pages_of, remove_from, scan_of
from reliamq.runtime.outage_log import OutageLog
from reliamq.spi import Backend, Confirmation, DeadLetterRecord, DeadLetters, GroupListing, PendingListing

__all__ = ["as_moved", "describe_pending", "find_dead_letters", "move_dead_letters"]

logger = logging.getLogger("reliamq.deployment")
_failure_log = OutageLog(logger)

MAX_DEAD_LETTERS = 5_000
MAX_DEAD_LETTER_BYTES = 64 * 2**20
"""One pass reads about this many dead letters, or bytes."""
ADD_SECONDS = 30.0

NOT_MOVED = "%d dead letters stay on the previous broker until the new one accepts them, or you replay or drop them: %s"


async def describe_pending(source: Backend, listings: Mapping[str, GroupListing]) -> dict[str, list[str]]:
    """Return for each topic what its groups have not finished on the previous broker."""
    groups = [(topic, name) for topic, listing in listings.items() for name in sorted(listing.names)]
    reasons = {
        topic: [] if listing.incomplete_reason is None else [f"its groups are unknown: {listing.incomplete_reason}"]
        for topic, listing in listings.items()
    }

    for (topic, group), pending in (await list_pending(source, groups)).items():
        if (reason := _describe_listing(pending)) is not None:
            reasons[topic].append(f"group '{group}': {reason}")
    return reasons


def _describe_listing(pending: PendingListing | str) -> str | None:
    if isinstance(pending, str):
        return pending
    if count := len(pending.ids) + pending.unlisted:
        return f"{count:,} pending on the previous broker, of which {len(pending.deferred_ids):,} are not due yet"
    if pending.unlisted_retries:
        return f"up to {pending.unlisted_retries:,} retries and delayed messages are not due yet on the previous broker"
    return None


async def find_dead_letters(store: DeadLetters, topics: Collection[str]) -> Sequence[DeadLetterRecord]:
    """Return dead letters of these topics, as many as one pass may hold. The result is empty only if there are none."""
    found: list[DeadLetterRecord] = []
    size = 0

    async with aclosing(scan_of(store, None, None)) as pages:
        async for page in pages:
            records = [record for record in page if record.message.topic in topics]
            found += records
            size += sum(record.message.size + len(record.traceback) for record in records)
            if len(found) >= MAX_DEAD_LETTERS or size >= MAX_DEAD_LETTER_BYTES:
                break
    return found


async def move_dead_letters(source: Backend, target: Backend, topics: Collection[str]) -> set[str]:
    """Move the dead letters of these topics, and return the topics that may have more.

    A dead letter is removed only after its copy is confirmed (C5). After an error, it may be on both brokers.
    """
    async with source.dead_letters() as old:
        records = await find_dead_letters(old, topics)
        if not records:
            return set()

        async with target.dead_letters() as new:
            copied = await _copy(sorted(records, key=lambda record: record.died_at), new)
        await remove_from(old, copied)

    if not copied:
        return {record.message.topic for record in records}

    logger.info("moved %d dead letters to %s", len(copied), target.url)
    return set(topics)


async def _copy(records: Sequence[DeadLetterRecord], store: DeadLetters) -> Sequence[DeadLetterRecord]:
    copied: list[DeadLetterRecord] = []
    problem = None

    for page in pages_of(records):
        outcomes = await store.add([as_moved(record) for record in page], deadline=time.monotonic() + ADD_SECONDS)
        for record, outcome in zip(page, outcomes, strict=True):
            if isinstance(outcome, Confirmation):
                copied.append(record)
            else:
                problem = outcome.detail

    if problem is not None:
        _failure_log.warning(NOT_MOVED, len(records) - len(copied), problem)
    return copied


def as_moved(record: DeadLetterRecord) -> DeadLetterRecord:
    """Return the copy of a dead letter for the other broker.

    Its time differs, so that it counts as a newer version. Otherwise two processes that move it in opposite directions,
    during a rollback, could each remove the other's copy.
    """
    return replace(record, died_at=record.died_at + timedelta(milliseconds=1))
