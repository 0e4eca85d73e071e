"""Reports a message that is added after a helper has committed, in a session that never commits again.

reliamq cannot prevent this in a session that it does not own, because closing is also a valid way to roll back. It logs
an error, and the test harness fails the test.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from sqlalchemy import event
from sqlalchemy.orm import Session, SessionTransaction

from reliamq.database.closing import exception_at_close, track_async_close

__all__ = ["discard_listeners", "forget_messages", "note_message", "noting_commits", "report_late_messages"]

logger = logging.getLogger("reliamq.outbox")

LATE_TOPICS = "reliamq_late_topics"
"""The `Session.info` key, present after the first commit, for the topics of the messages since the latest commit."""
DISCARDED = (
    "a message of topic '%s' was added after the last commit of its session, so it is never sent. If it belongs to the "
    "changes that the session had already committed, call outbox.add before that commit. To discard it on purpose, "
    "call session.rollback()"
)

discard_listeners: list[Callable[[str], None]] = []
"""The test harnesses that are open. Each is called with the text of every report."""
_committed: ContextVar[set[Session] | None] = ContextVar("reliamq.committed_sessions", default=None)


def note_message(session: Session, topic: str) -> None:
    """Remember that a session has an uncommitted message."""
    if (topics := session.info.get(LATE_TOPICS)) is not None:
        topics.add(topic)
        track_async_close(session)


@contextmanager
def noting_commits() -> Iterator[set[Session]]:
    """Yield the sessions that commit in the block, and in the tasks and threads that inherit its context."""
    sessions: set[Session] = set()
    previous = _committed.get()
    _committed.set(sessions)
    try:
        yield sessions
    finally:
        _committed.set(previous)  # not `reset`, because a test's cleanup may run in another context


def report_late_messages(session: Session) -> None:
    """Report the messages that a session has added since its latest commit, if it has ever committed."""
    topics = session.info.get(LATE_TOPICS)
    while topics:
        topic = topics.pop()
        logger.error(DISCARDED, topic)
        for listener in discard_listeners:
            listener(DISCARDED % topic)


@event.listens_for(Session, "after_commit")
def _note_commit(session: Session) -> None:
    if not session.in_nested_transaction():
        session.info[LATE_TOPICS] = set()
        if (sessions := _committed.get()) is not None:
            sessions.add(session)


@event.listens_for(Session, "after_rollback")
def forget_messages(session: Session) -> None:
    """Do not report the messages that a session has added so far, because they are discarded on purpose."""
    if topics := session.info.get(LATE_TOPICS):
        topics.clear()


@event.listens_for(Session, "after_transaction_end")
def _report_if_discarded(session: Session, transaction: SessionTransaction) -> None:
    if transaction.parent is not None:
        return

    if exception_at_close(session) is None:
        report_late_messages(session)
    else:
        forget_messages(session)
