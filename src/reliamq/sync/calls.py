"""The calls that block their thread until an event loop has done the work."""

from __future__ import annotations

import asyncio
import atexit
import concurrent.futures.thread  # noqa: F401  # its hook for a fork must be older than ours, because it blocks threads
import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from datetime import timedelta
from typing import TYPE_CHECKING, TypeVar

from pydantic import BaseModel

from reliamq.app import Reliamq, sync_transaction
from reliamq.spi import BrokerUnavailable, ConfigurationError, Confirmation, Rejected
from reliamq.spi.arguments import check_time, need
from reliamq.spi.messages import NO_HEADERS
from reliamq.sync.background import Background
from reliamq.sync.opened import Opened
from reliamq.topics import DEFAULT_DEADLINE, Topic

if TYPE_CHECKING:  # an application without a database starts faster without SQLAlchemy
    from sqlalchemy.orm import Session

__all__ = ["close", "publish", "transaction"]

M = TypeVar("M", bound=BaseModel)
LEAST = timedelta(milliseconds=1)

_background = Background()
atexit.register(_background.close)
if hasattr(os, "register_at_fork"):  # Windows has no fork
    # A child would share the connections, but have none of the threads.  So both processes open their own afterwards
    os.register_at_fork(before=_background.pause, after_in_parent=_background.resume, after_in_child=_background.reset)


def publish(
    app: Reliamq,
    topic: Topic[M],
    model: M,
    *,
    id: str | None = None,  # the field's name in CloudEvents
    headers: Mapping[str, str] = NO_HEADERS,
    deadline: timedelta = DEFAULT_DEADLINE,
    tenant: str | None = None,
    delay: timedelta | None = None,
) -> Confirmation:
    """Publish as `reliamq.topics.Topic.publish` does, and block until the outcome is known.

    If `app` is closed, it is opened first, and stays open until `close`.  That counts towards `deadline`.
    Raises Rejected (certainly not stored), also if the broker is away while `app` opens; Unconfirmed (perhaps
    stored); the other errors of `async with app`; and ConfigurationError in a thread in which an event loop runs.
    Interrupted: the message may be stored.
    """
    _check_call(app, "publish", "await topic.publish(…)")
    need(isinstance(topic, Topic) and app.topics.get(topic.name) is topic, "publish: topic", "a topic of app", topic)
    check_time(f"topic '{topic.name}': deadline", deadline)

    async def open_and_publish(opened: Opened) -> Confirmation:
        try:
            left = max(deadline - await opened.wait_until_open(app, deadline), LEAST)
        except BrokerUnavailable as error:
            message = topic.message(model, id=id, headers=headers, tenant=tenant)
            raise Rejected(topic.name, message.id, f"the application could not be opened: {error}") from error
        return await topic.publish(model, id=id, headers=headers, deadline=left, tenant=tenant, delay=delay)

    return _background.call(open_and_publish)


@contextmanager
def transaction(app: Reliamq, *, tenant: str | None = None) -> Iterator[Session]:
    """Open a plain session as `reliamq.Reliamq.transaction` does, for `outbox.add(session, …)`.

    The broker is not asked (O1).  If `app` is closed, the first call creates missing tables.
    Raises the errors of that method, and ConfigurationError in a thread in which an event loop runs.
    """
    _check_call(app, "transaction", "async with app.transaction()")
    with sync_transaction(_background.call(lambda opened: opened.sync_engine(app, tenant))) as session:
        yield session


def close() -> None:
    """Wait for the calls of other threads (P7), and close what they have opened.  A later call opens it again.

    This happens by itself when the process ends, and before it forks.
    """
    _background.close()


def _check_call(app: Reliamq, name: str, instead: str) -> None:
    need(isinstance(app, Reliamq), f"{name}: app", "a Reliamq", app)
    try:
        loop = asyncio.get_running_loop()
    except RuntimeError:
        return
    if _background.is_foreign_greenlet(loop):
        return
    raise ConfigurationError(f"reliamq.sync.{name} would block the event loop of this thread; use '{instead}'")
