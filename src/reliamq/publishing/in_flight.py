"""Keeps a message while its caller waits, and decides what the caller is told (P2)."""

from __future__ import annotations

import asyncio

from reliamq.spi import Confirmation, InDoubt, Message, Outcome, PublishError, Rejection, publish_error

__all__ = ["InFlight"]


class InFlight:
    """A message on its way to the broker, while its caller waits for the outcome."""

    __slots__ = ("admitted", "doubt", "expires", "message", "outcome", "refused")

    def __init__(self, message: Message, expires: float, outcome: asyncio.Future[Confirmation]) -> None:
        # expires: in monotonic seconds.  admitted: it was queued for sending, and waits for no room any more
        self.message, self.expires, self.outcome, self.admitted = message, expires, outcome, False
        self.refused: Rejection | None = None  # what its last sending ended in
        self.doubt: InDoubt | None = None  # the latest outcome that left it in doubt

    def conclude(self, outcome: Outcome) -> bool:
        """Tell the caller the outcome if it is final, or return False if the message must be sent again."""
        if self.outcome.done():
            return True
        if isinstance(outcome, Confirmation):
            self.outcome.set_result(outcome)
            return True
        if isinstance(outcome, InDoubt):
            self.doubt = outcome
            return False
        self.refused = outcome
        if outcome.reason.judges_message:
            self.outcome.set_exception(self.error(outcome.detail))
        return outcome.reason.judges_message

    def error(self, why: str) -> PublishError:
        """Return Rejected if the message was tried and always rejected, else Unconfirmed with the reason `why`."""
        topic, doubt = self.message.topic, self.doubt
        if doubt is None and self.refused is not None:
            return publish_error(topic, self.refused)
        detail, cause = (why, None) if doubt is None else (f"{why}; {doubt.detail}", doubt.cause)
        return publish_error(topic, InDoubt(self.message.id, detail, cause))
