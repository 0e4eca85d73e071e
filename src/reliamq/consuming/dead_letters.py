"""The dead-letter queue of an application: lists, replays and drops dead letters."""

from __future__ import annotations

import logging
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping, Sequence
from contextlib import aclosing
from functools import partial

from reliamq.consuming.replay import BeforeRemoval, Publish, RecipientCheck, Replay
from reliamq.parts.identity import identity_of
from reliamq.parts.paging import remove_from, scan_of, unheard
from reliamq.parts.pause import LimitedRetries
from reliamq.spi import (
    BrokerUnavailable,
    DeadLetterRecord,
    DeadLetters,
    Unroutable,
)
from reliamq.spi.arguments import need

__all__ = ["AfterDrop", "BeforeRemoval", "DeadLetterDesk", "RepeatCheck"]

logger = logging.getLogger("reliamq.consuming")
READ_ATTEMPTS = 3
MAY_REPEAT = (
    "a replay could apply it twice, because {}; if it has had no effect, replay it with --allow-repeats "
    "(allow_repeats=True in Python, 'Allow repeats' in a browser), and otherwise drop it"
)

RepeatCheck = Callable[[Sequence[DeadLetterRecord], str | None], Awaitable[Mapping[int, str]]]
"""Takes dead letters and `to_group`, and returns why some of them could take effect twice, by index."""
AfterDrop = Callable[[Sequence[DeadLetterRecord]], Awaitable[None]]


async def _do_nothing(records: Sequence[DeadLetterRecord], *, is_replayed: bool) -> None:
    return


class DeadLetterDesk:
    """Lists, replays and drops dead letters.

    Args:
        dead_letters: The broker's store of dead letters.
        publish: Publishes a message, and raises an error unless the broker confirms it.
        before_removal: Records drops and replays.
        recipients: Creates the check that a handler would receive the messages of a replay.
        find_repeats: Finds the dead letters that the inbox may not deduplicate.
        after_drop: Makes groups skip later copies of dropped messages.
    """

    def __init__(
        self,
        dead_letters: DeadLetters,
        publish: Publish,
        before_removal: BeforeRemoval = _do_nothing,
        recipients: Callable[[], RecipientCheck] | None = None,
        find_repeats: RepeatCheck | None = None,
        after_drop: AfterDrop | None = None,
    ) -> None:
        self._after_drop = after_drop
        self._find_repeats = find_repeats
        self._recipients = recipients
        self._before_removal = before_removal
        self._dead_letters = dead_letters
        self._publish = publish

    async def list(
        self, *, topic: str | None = None, group: str | None = None, limit: int = 100
    ) -> Sequence[DeadLetterRecord]:
        """Return up to `limit` dead letters, oldest first, optionally only those of one topic or group."""
        return await _read_retries().run(partial(self._dead_letters.find, topic=topic, group=group, limit=limit))

    def scan(self, *, topic: str | None = None, group: str | None = None) -> AsyncGenerator[Sequence[DeadLetterRecord]]:
        """Yield all dead letters in pages, in any order, optionally only those of one topic or group.

        A dead letter that exists throughout the scan is yielded, and one that was removed before the scan is not. An
        older dead letter of the same message and group may appear too: keep the one with the latest `died_at`.

        Exhaust or close the scan (`contextlib.aclosing`) before calling any other method, because RabbitMQ allows only
        one reader at a time.

        Raises:
            BrokerUnavailable: The dead letters cannot be read.
        """
        return _scan_with_retries(self._dead_letters, topic, group)

    async def show(self, message_id: str) -> Sequence[DeadLetterRecord]:
        """Return the dead letters with this message id: one for each message and each group in which it failed."""
        return await _read_retries().run(partial(self._dead_letters.find, message_id=message_id))

    async def replay(
        self,
        records: Sequence[DeadLetterRecord],
        *,
        together: bool = False,
        progress: Callable[[int], None] | None = None,
        to_group: str | None = None,
        allow_repeats: bool = False,
    ) -> int:
        """Redeliver messages, with their original ids, to the groups that dead-lettered them.

        A dead letter is removed after its replay is confirmed (C5). If a message is not confirmed, no more are sent.
        Its dead letter stays, and so do all later ones, or with `together` the later ones of its key.

        After an error or a cancellation, removing the confirmed dead letters takes up to a minute, and some of them
        may stay. Replaying those again is safe (I1).

        Args:
            records: The dead letters. Messages with the same key are sent in this order.
            together: Whether different keys are sent concurrently, which is much faster.
            progress: Called with the number of messages confirmed so far.
            to_group: The group that receives the messages instead, for example because their handler has moved there.
            allow_repeats: Also replay the messages that could take effect twice, such as those that are older than
                the inbox window.

        Returns:
            The number of replayed messages.

        Raises:
            Unroutable: No handler would receive some messages, or they could take effect twice. They stay dead
                letters, and the others are replayed.
            Rejected: The broker rejected a message.
            Unconfirmed: The broker did not confirm a message.
            StoreUnavailable: See `drop`.
        """
        is_valid = to_group is None or (isinstance(to_group, str) and to_group != "")
        need(is_valid, "replay: to_group", "the name of a consumer group", to_group)
        need(isinstance(allow_repeats, bool), "replay: allow_repeats", "True or False", allow_repeats)

        problems = await _read_retries().run(partial(self._find_problems, records, to_group))
        if self._find_repeats is not None and not allow_repeats:
            for index, reason in (await self._find_repeats(records, to_group)).items():
                problems.setdefault(index, MAY_REPEAT.format(reason))
        accepted = [record for index, record in enumerate(records) if index not in problems]

        replay = Replay(self._dead_letters, self._publish, self._before_removal, _running_total(progress), to_group)
        await replay.run(accepted, together=together)

        if problems:
            first = min(problems)
            message = records[first].message
            totals = f"{len(accepted)} replayed, {len(problems)} kept in the dead-letter queue"
            raise Unroutable(message.topic, message.id, f"{problems[first]} ({totals})")
        return len(records)

    async def _find_problems(self, records: Sequence[DeadLetterRecord], to_group: str | None) -> dict[int, str]:
        """Return the reason for each record that must not be replayed, by index."""
        if self._recipients is None:
            return {}

        recipients = self._recipients()
        problems = [await recipients.find_problem(record, to_group) for record in records]
        return {index: problem for index, problem in enumerate(problems) if problem is not None}

    async def drop(self, records: Sequence[DeadLetterRecord], *, progress: Callable[[int], None] | None = None) -> int:
        """Delete dead letters permanently, without a replay. After an error or a cancellation, some may stay.

        Args:
            records: The dead letters.
            progress: Called with the number of records processed so far.

        Returns:
            How many of them still existed.

        Raises:
            StoreUnavailable: `history.keep` or `reconcile.every` is set, and the database cannot record the removal.
        """
        await self._before_removal(records, is_replayed=False)
        removed = await remove_from(self._dead_letters, records, _running_total(progress))
        if removed and self._after_drop is not None:
            await self._after_drop(records)
        return removed


def _read_retries() -> LimitedRetries:
    return LimitedRetries(READ_ATTEMPTS, "cannot read from the broker", logger)


async def _scan_with_retries(
    store: DeadLetters, topic: str | None, group: str | None
) -> AsyncGenerator[Sequence[DeadLetterRecord]]:
    """Scan a store. After a failed request, start again and skip the dead letters that were already yielded."""
    retries = _read_retries()
    yielded: set[int] = set()
    while True:
        skipped = frozenset(yielded)
        try:
            async with aclosing(scan_of(store, topic, group)) as pages:
                async for page in pages:
                    if new := [record for record in page if not skipped or _hash_of(record) not in skipped]:
                        yielded.update(map(_hash_of, new))
                        yield new
            return
        except BrokerUnavailable as error:
            await retries.wait_or_raise(error)


def _hash_of(record: DeadLetterRecord) -> int:
    return hash((identity_of(record.message), record.group, record.died_at))


def _running_total(progress: Callable[[int], None] | None) -> Callable[[int], None]:
    """Return a callback that takes increments, and reports their sum to `progress`."""
    total = 0
    report = progress or unheard

    def add(count: int) -> None:
        nonlocal total
        total += count
        report(total)

    return add
