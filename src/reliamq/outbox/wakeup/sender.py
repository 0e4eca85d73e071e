"""Notifies the relays of other processes after commits, from a thread with a connection of its own.

A NOTIFY inside the business transaction would serialize the commits of the whole server, and one after it on the same
connection would delay the caller. A thread serves async and synchronous code alike, and needs no open application.
"""

from __future__ import annotations

import logging
import os
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from math import inf
from typing import Any, Protocol
from weakref import WeakKeyDictionary

from reliamq.database import open_sync_engine
from reliamq.database.connecting.servers import IS_BEHIND_POOLER
from reliamq.outbox.wakeup.channel import HAS_LISTENER, HAS_SPARE_CONNECTIONS, NO_SPARE_CONNECTIONS, channel_of
from reliamq.runtime.backoff import RetryDelay
from reliamq.runtime.errors import summarize_error
from reliamq.settings import TableSettings
from reliamq.telemetry import otel

__all__ = ["Sender", "close_senders", "replacing_sender", "sender_for", "senders_of"]

logger = logging.getLogger("reliamq.outbox")

MIN_PAUSE_SECONDS = 0.002
MAX_PAUSE_SECONDS = 0.016
"""The commits during a pause share the next notification. The pause doubles for as long as there are such commits."""
CHECK_SECONDS = 4.0
"""How often a sender checks that its connection is still wanted. DROP DATABASE waits five seconds for it to close."""
IDLE_SECONDS = 45.0
"""With tenants, the connection is closed, and the thread ends, after this long without a commit.

Otherwise it stays open, because a quiet relay polls rarely, and the next message would wait for a new connection.
"""
FORK_WAIT_SECONDS = 2.0
RECONNECT_DELAYS = {"first": 0.5, "ceiling": 30.0}


class Notifier(Protocol):
    """A `Sender`, or its replacement."""

    url: str
    tables: TableSettings

    def notify(self, location: str = "", *, delay: float = 0.0, repeat_after: float = 0.0) -> None:
        """See `Sender.notify`."""


class Sender:
    """Sends the notifications of one outbox. Its methods are thread-safe, and do no I/O.

    Args:
        url: The PostgreSQL database to which the relays listen.
        tables: The prefix and schema of the outbox.
        is_required: Whether to notify through a pooler too, behind which no listener can be seen.
    """

    def __init__(self, url: str, tables: TableSettings, is_required: bool) -> None:
        self.url = url
        self.tables = tables
        self._is_required = is_required
        self._has_tenants = False

        self._changed = threading.Condition(threading.Lock())
        self._locations: set[str] = set()
        self._due_at = inf
        self._taken_due_at = inf
        self._repeat_at = -inf
        self._is_running = False
        self._is_closing = False
        self._retry_at = -inf
        self._delay = RetryDelay(**RECONNECT_DELAYS)

    def notify(self, location: str = "", *, delay: float = 0.0, repeat_after: float = 0.0) -> None:
        """Have a notification sent, unless that has recently turned out to be impossible or useless.

        Args:
            location: The payload.
            delay: The seconds after which it is due.
            repeat_after: If greater than `delay`, the seconds after which it is due again.
        """
        now = time.monotonic()
        if now < self._retry_at:
            return

        with self._changed:
            self._locations.add(location)
            self._has_tenants = self._has_tenants or bool(location)
            self._repeat_at = max(self._repeat_at, now + repeat_after)
            self._is_closing = False
            if now + delay < self._due_at:
                self._due_at = now + delay
                self._changed.notify()
            if not self._is_running:
                self._start()

    def close(self) -> None:
        """Make the thread close its connection and end, once it has sent what is due. `notify` starts another."""
        with self._changed:
            self._is_closing = True
            self._changed.notify()

    def finish(self, thread: threading.Thread) -> None:
        """Close the sender, and wait for its thread. Relays find the commits of that time by polling."""
        self._retry_at = time.monotonic() + FORK_WAIT_SECONDS
        paused_until = self._retry_at
        self.close()
        thread.join(FORK_WAIT_SECONDS)
        if self._retry_at == paused_until:  # otherwise the thread has backed off
            self._retry_at = -inf

    def _start(self) -> None:
        thread = threading.Thread(target=self._run, name="reliamq-notify", daemon=True)
        _threads[thread] = self
        try:
            thread.start()
        except RuntimeError as error:  # the interpreter is shutting down, or has no more threads
            self._back_off(str(error))
        else:
            self._is_running = True

    def _back_off(self, reason: str) -> None:
        logger.debug("not notifying relays for now, so they find messages by polling: %s", reason)
        self._retry_at = time.monotonic() + self._delay.longer()

    def _run(self) -> None:
        try:
            with otel.quiet():
                reason = self._connect_and_send()
        except Exception as error:  # driver errors have no common base class, and the caller has committed already
            reason = summarize_error(error)

        with self._changed:
            self._is_running = False
            if reason is not None:
                self._back_off(reason)
                self._locations.clear()
                self._due_at = inf
            elif self._locations:  # a commit came while the connection was closing
                self._start()

    def _connect_and_send(self) -> str | None:
        """Send notifications until the sender is idle or closed. Otherwise, return why it has stopped."""
        with open_sync_engine(self.url, pool_size=1) as engine, engine.connect() as connection:
            is_behind_pooler = connection.info[IS_BEHIND_POOLER]
            if is_behind_pooler and not self._is_required:
                return "the database is behind a pooler"

            connection.execution_options(isolation_level="AUTOCOMMIT")
            cursor = connection.connection.cursor()
            idle_at = time.monotonic() + IDLE_SECONDS
            try:
                while not self._is_done(idle_at):
                    if not is_behind_pooler and (reason := _check(cursor)):
                        return reason
                    self._delay.reset()
                    if self._send_until(cursor, time.monotonic() + CHECK_SECONDS):
                        idle_at = time.monotonic() + IDLE_SECONDS
            finally:
                connection.invalidate()  # the pool would try to reset a broken connection, and log that
        return None

    def _is_done(self, idle_at: float) -> bool:
        return not self._locations and (self._is_closing or (self._has_tenants and time.monotonic() >= idle_at))

    def _send_until(self, cursor: Any, deadline: float) -> bool:
        """Send notifications as they become due, and return whether there were any."""
        channel = channel_of(self.tables)
        pause = MIN_PAUSE_SECONDS
        busy_until = -inf

        while locations := self._take_due(deadline):
            cursor.execute("; ".join(f"NOTIFY {channel}, '{location}'" for location in locations))

            is_busy = self._taken_due_at < busy_until
            pause = min(2 * pause, MAX_PAUSE_SECONDS) if is_busy else MIN_PAUSE_SECONDS
            busy_until = time.monotonic() + pause
            if is_busy:  # after a single commit, the pause would only cost another wakeup
                time.sleep(pause)
        return busy_until > -inf

    def _take_due(self, deadline: float) -> list[str]:
        """Wait until a notification is due, and return its locations. At the deadline or when closed, return none."""
        with self._changed:
            while (now := time.monotonic()) < deadline and not self._is_done(inf):
                if now < self._due_at:
                    self._changed.wait(min(self._due_at, deadline) - now)
                    continue

                locations = list(self._locations)
                self._taken_due_at = self._due_at
                if now < self._repeat_at:
                    self._due_at = self._repeat_at
                else:
                    self._due_at = inf
                    self._locations.clear()
                return locations
        return []


def _check(cursor: Any) -> str | None:
    """Return why the connection should be closed, or None."""
    cursor.execute(f"SELECT {HAS_LISTENER}, {HAS_SPARE_CONNECTIONS}")
    has_listener, has_spare_connections = cursor.fetchone()
    if not has_listener:
        return "no relay is listening"
    return None if has_spare_connections else NO_SPARE_CONNECTIONS


def _finish_greenlets() -> None:
    """End the threads that gevent has turned into greenlets. They would survive a fork, and share their connections."""
    deadline = time.monotonic() + FORK_WAIT_SECONDS
    while time.monotonic() < deadline:
        greenlets = (thread for thread in threading.enumerate() if thread.native_id == threading.get_native_id())
        thread = next((thread for thread in greenlets if thread in _threads), None)
        if thread is None or thread is threading.current_thread():
            return
        _threads[thread].finish(thread)


_threads: WeakKeyDictionary[threading.Thread, Sender] = WeakKeyDictionary()
_senders: dict[tuple[str, TableSettings, bool], Sender] = {}
_replacements: list[Notifier] = []
if hasattr(os, "register_at_fork"):  # a forked child has none of the threads, and their locks may be held
    os.register_at_fork(before=_finish_greenlets, after_in_child=_senders.clear)
    os.register_at_fork(after_in_child=_replacements.clear)


@contextmanager
def replacing_sender(replacement: Notifier) -> Iterator[None]:
    """Pass the notifications of an outbox to `replacement` during the block, and close the sender's connection."""
    _replacements.append(replacement)
    for sender in list(_senders.values()):
        if (sender.url, sender.tables) == (replacement.url, replacement.tables):
            sender.close()

    try:
        yield
    finally:
        _replacements.remove(replacement)


def sender_for(url: str, tables: TableSettings, is_required: bool) -> Notifier:
    """Return this process's sender for an outbox. See `Sender` for the arguments."""
    for replacement in tuple(_replacements):
        if (replacement.url, replacement.tables) == (url, tables):
            return replacement

    key = url, tables, is_required
    return _senders.get(key) or _senders.setdefault(key, Sender(*key))


def senders_of(tables: TableSettings | None) -> list[Notifier]:
    """Return the senders for the outboxes with this prefix and schema that this process has written to, or all."""
    senders = {*_replacements, *(sender_for(*key) for key in list(_senders))}
    return [sender for sender in senders if tables in (None, sender.tables)]


def close_senders(url: str) -> None:
    """Close the connections to a database in the background."""
    for key in [key for key in list(_senders) if key[0] == url]:
        if (sender := _senders.pop(key, None)) is not None:
            sender.close()
