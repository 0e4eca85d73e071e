"""Checks the replays of the store from `Reliamq.outbox_store`."""

from __future__ import annotations

import logging

from reliamq.history.context import HistoryContext
from reliamq.history.resending.outbox import open_replay
from reliamq.outbox.sent import ReplayRequest
from reliamq.spi import OutboxError

__all__ = ["replay_selectively"]

logger = logging.getLogger("reliamq.history")


async def replay_selectively(context: HistoryContext, tenant: str | None, request: ReplayRequest) -> int | None:
    """Publish what each group may need, and return the number of rows.

    Returns:
        None, without publishing, if the store may queue all rows for all groups.

    Raises:
        OutboxError: Some messages were held back or could not be sent. The others were sent.
    """
    async with open_replay(context, tenant, request) as replay:
        await replay.plan()
        warnings = replay.notes
        for note in warnings:
            logger.warning("%s", note)

        sent = None if replay.can_broadcast else await replay.send()
        for note in replay.notes[len(warnings) :]:
            logger.warning("%s", note)

        held = [f"{text} (or pass allow_repeats=True)" for text in replay.describe_held()]
        if held or replay.failures:
            raise OutboxError(
                "\n".join([f"the replay has sent {sent} rows, but is incomplete:", *replay.failures, *held])
            )
        return sent
