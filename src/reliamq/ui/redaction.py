"""Removes the error texts from the evidence for a peer, because an exception can quote a message's body."""

from __future__ import annotations

import re
from dataclasses import replace

from reliamq.history.storage.remote.protocol import EvidenceAnswer
from reliamq.stores.history_tables import Event
from reliamq.ui.access import User

__all__ = ["answer_for"]

WITHHELD = "see the error on that service's dashboard"
EXCEPTION_NAME = re.compile(r"(\w{0,60}(Error|Exception|Timeout)|DeadLetter|RetryAfter|Undecodable)(?=: |$)", re.ASCII)


def answer_for(user: User, answer: EvidenceAnswer) -> EvidenceAnswer:
    """Return an answer as this user may see it."""
    answer = replace(answer, is_peer_token=user.is_peer)
    if not user.is_peer:
        return answer

    if answer.events:
        events = [  # the detail of a review is a time
            event if event.event == Event.REVIEWED else replace(event, detail=_redact(event.detail))
            for event in answer.events
        ]
        answer = replace(answer, events=events)

    if answer.search:
        messages = [replace(message, error=_redact(message.error)) for message in answer.search.messages]
        answer = replace(answer, search=replace(answer.search, messages=messages))
    return answer


def _redact(error: str | None) -> str | None:
    if not error:
        return error

    name = EXCEPTION_NAME.match(error)
    return WITHHELD if name is None else f"{name[0]}: {WITHHELD}"
