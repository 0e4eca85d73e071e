"""Blocking functions that delegate their work to the background event loop."""

from __future__ import annotations

import asyncio
import atexit
import concurrent.futures.thread  # noqa: F401  # its fork hook blocks threads, so it must be registered before ours
import os
from collections.abc import Callable, Coroutine, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager
from datetime import timedelta
from typing import TYPE_CHECKING, Any, overload

from reliamq.app import Internals, Reliamq, Sessions, native_sync_transaction, sync_transaction
from reliamq.handlers.connections import require_connection_name
from reliamq.handlers.sessions import session_base
from reliamq.runtime.unprotected import (
    SECOND_TRANSACTION,
    warn_if_transactional,
)
from reliamq.spi import BrokerUnavailable, ConfigurationError, Confirmation, Rejected
from reliamq.spi.arguments import check_time, need
from reliamq.spi.messages import NO_HEADERS
from reliamq.sync.background import BackgroundLoop
from reliamq.sync.resources import Resources
from reliamq.topics import DEFAULT_DEADLINE, Topic
from reliamq.topics.correlation import with_correlation_id

if TYPE_CHECKING:  # an application without a database starts faster without SQLAlchemy
    from sqlalchemy.orm import Session

__all__ = ["close", "load_schemas", "publish", "transaction"]

MIN_DEADLINE = timedelta(milliseconds=1)

_background = BackgroundLoop()
atexit.register(_background.close)
if hasattr(os, "register_at_fork"):  # Windows has no fork
    # A child would inherit the connections but not the threads. So close them first; each process reopens its own
    os.register_at_fork(before=_background.pause, after_in_parent=_background.resume, after_in_child=_background.reset)


def publish[M](
    app: Reliamq,
    topic: Topic[M],
    model: M,
    *,
    id: str | None = None,  # the field's name in CloudEvents
    headers: Mapping[str, str] = NO_HEADERS,
    deadline: timedelta = DEFAULT_DEADLINE,
    tenant: str | None = None,
    delay: timedelta | None = None,
    correlation_id: str | None = None,
) -> Confirmation:
    """Publish like `reliamq.topics.Topic.publish`, and block until the outcome is known.

    If `app` is closed, it is opened first, and stays open until `close` is called. The time to open it counts towards
    `deadline`, and the errors of `async with app` can be raised. If the call is interrupted, the message may still be
    stored.

    Raises:
        Rejected: The message was certainly not stored. This includes a broker that is unavailable while `app` opens.
        Unconfirmed: The message may have been stored.
        ConfigurationError: An event loop is running in the calling thread.
    """
    _check_call(app, "publish", "await topic.publish(…)")
    need(isinstance(topic, Topic) and app.topics.get(topic.name) is topic, "publish: topic", "a topic of app", topic)
    check_time(f"topic '{topic.name}': deadline", deadline)
    if correlation_id is not None:
        headers = with_correlation_id(topic.name, id, headers, correlation_id)

    async def open_and_publish(resources: Resources) -> Confirmation:
        try:
            elapsed = await resources.wait_until_open(app, deadline)
        except BrokerUnavailable as error:
            message = topic.message(model, id=id, headers=headers, tenant=tenant)
            raise Rejected(topic.name, message.id, f"the application could not be opened: {error}") from error

        remaining = max(deadline - elapsed, MIN_DEADLINE)
        return await topic.publish(model, id=id, headers=headers, deadline=remaining, tenant=tenant, delay=delay)

    return _background.call(open_and_publish)


@overload
def transaction(app: Reliamq, *, tenant: str | None = None) -> AbstractContextManager[Session]: ...
@overload
def transaction[C](app: Reliamq, connection: type[C], *, tenant: str | None = None) -> AbstractContextManager[C]: ...
@contextmanager
def transaction(app: Reliamq, connection: type | None = None, *, tenant: str | None = None) -> Iterator[Any]:
    """Open a transaction with a synchronous session, for `outbox.add(session, …)`.

    It behaves like `reliamq.Reliamq.transaction`, and raises the same errors. The broker is not contacted (O1). If
    `app` is closed, the first call creates any missing tables, and does what `load_schemas` does.

    With `connection=psycopg.Connection`, it yields such a connection instead, for `outbox.insert(connection, …)`.
    With a subclass of `Session`, it yields a session of that type.

    Raises:
        ConfigurationError: An event loop is running in the calling thread.
    """
    _check_call(app, "transaction", "async with app.transaction()")
    warn_if_transactional(SECOND_TRANSACTION)
    if connection is not None and session_base(connection) is None:
        require_connection_name("transaction: connection", connection, ["psycopg.Connection"])
        source = _source(app, tenant, connection, lambda sessions: sessions.native_source("psycopg.Connection", tenant))
        with native_sync_transaction(source) as lent:
            yield lent
        return

    engine, factory = _source(app, tenant, connection, lambda sessions: sessions.sync_source(tenant, connection))
    with sync_transaction(engine, factory) as session:
        yield session


def _source[T](
    app: Reliamq, tenant: str | None, kind: type | None, ask: Callable[[Sessions], Coroutine[Any, Any, T]]
) -> T:
    """Return the source of a transaction, if possible without two thread switches to the background loop and back."""
    opened = _background.resources
    known: T | None = opened.find_source(app, kind) if opened is not None and tenant is None else None
    return known or _background.call(lambda resources: resources.open_source(app, kind, ask))


def load_schemas(app: Reliamq) -> None:
    """Look up the schema ids of the application's topics, so that `outbox.add` works while `app` is closed.

    Call it once when such a process starts, for example in Django's `wsgi.py`. It contacts only the schema registry,
    and leaves no connection or thread behind, so the process may fork afterwards.

    Raises:
        ConfigurationError: The registry is misconfigured, or a topic without handlers has an unregistered schema.
        StoreUnavailable: The registry stayed unavailable for `start_deadline`.
    """
    need(isinstance(app, Reliamq), "load_schemas: app", "a Reliamq", app)

    # In a thread, because an ASGI server may import the application while its event loop runs
    with ThreadPoolExecutor(max_workers=1) as executor:
        executor.submit(lambda: asyncio.run(Internals(app).load_schema_ids())).result()


def close() -> None:
    """Wait for calls in other threads to finish (P7), and close what this module opened. A later call reopens it.

    This happens automatically at process exit and before a fork.
    """
    _background.close()


def _check_call(app: Reliamq, name: str, alternative: str) -> None:
    need(isinstance(app, Reliamq), f"{name}: app", "a Reliamq", app)
    try:
        loop = asyncio.get_running_loop()
    except RuntimeError:
        return

    if _background.is_other_greenlet(loop):
        return
    raise ConfigurationError(f"reliamq.sync.{name} would block the event loop of this thread; use '{alternative}'")
