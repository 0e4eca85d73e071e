"""The state of a message whose caller is waiting for a confirmation (P2)."""

from __future__ import annotations

import asyncio

from reliamq.spi import Confirmation, InDoubt, Message, Outcome, PublishError, Rejection, publish_error

__all__ = ["InFlight"]


class InFlight:
    """A message that is being published.

    Attributes:
        message: The message.
        expires: The caller's deadline, in seconds on the monotonic clock.
        outcome: The future that the caller awaits.
        admitted: Whether the message is queued for sending, and counts toward the in-flight limits.
        rejection: The result of the last attempt, if the broker rejected it.
        doubt: The latest outcome that left the message in doubt.
    """

    __slots__ = ("admitted", "doubt", "expires", "message", "outcome", "rejection")

    def __init__(self, message: Message, expires: float, outcome: asyncio.Future[Confirmation]) -> None:
        self.message = message
        self.expires = expires
        self.outcome = outcome
        self.admitted = False
        self.rejection: Rejection | None = None
        self.doubt: InDoubt | None = None

    def conclude(self, outcome: Outcome) -> bool:
        """Pass a final outcome to the caller and return True, or return False if the message must be retried."""
        if self.outcome.done():
            return True
        if isinstance(outcome, Confirmation):
            self.outcome.set_result(outcome)
            return True
        if isinstance(outcome, InDoubt):
            self.doubt = outcome
            return False

        self.rejection = outcome
        if outcome.reason.judges_message:
            self.outcome.set_exception(self.error(outcome.detail))
        return outcome.reason.judges_message

    def error(self, reason: str) -> PublishError:
        """Return `Rejected` if every attempt was rejected, and otherwise `Unconfirmed` with the given reason."""
        topic = self.message.topic
        doubt = self.doubt
        if doubt is None and self.rejection is not None:
            return publish_error(topic, self.rejection)

        detail, cause = (reason, None) if doubt is None else (f"{reason}; {doubt.detail}", doubt.cause)
        return publish_error(topic, InDoubt(self.message.id, detail, cause))
