"""The relay takes rows from the outbox, sends their messages to the broker, and stores what the broker answered.

A row leaves the table only after the broker has confirmed its message (O2).  After a crash the same message is sent
again with the same id (O4).  Batches are sent *chained*: if a message is not confirmed, the broker stores no later
message of its key in that batch (O3).  While the broker is away, rows wait and no attempt is counted (O5).
"""

from __future__ import annotations

import asyncio
import logging
import os
import socket
import time
import uuid
from collections.abc import Awaitable, Collection, Iterable, Sequence
from contextlib import AbstractContextManager
from datetime import timedelta
from functools import cached_property
from typing import TypeVar

import anyio
from sqlalchemy.exc import SQLAlchemyError

from reliamq.outbox.topic_backoff import Resting
from reliamq.outbox.wakeup import Wakeup, ringing
from reliamq.runtime.backoff import RetryDelay
from reliamq.runtime.outage_log import OutageLog
from reliamq.runtime.tasks import end_tasks
from reliamq.settings import TableSettings
from reliamq.spi import (
    CLAIM_BYTES,
    BrokerUnavailable,
    Confirmation,
    InDoubt,
    NotPermitted,
    OutboxClaims,
    OutboxRow,
    Outcome,
    Publisher,
    Rejection,
    RejectionReason,
)
from reliamq.spi.arguments import check_time, check_whole_number, need
from reliamq.telemetry import names
from reliamq.telemetry.health import Pulse
from reliamq.telemetry.registry import tally

__all__ = ["Relay"]

logger = logging.getLogger("reliamq.outbox")
T = TypeVar("T")
LONGEST_NAME = 98  # a claim is stored under the name, or with "/2" behind it, in a column of 100 characters
DATABASE_SECONDS = 90.0
SILENT_DATABASE_SECONDS = 10.0
"""A relay is not ready while a statement has had no answer for this long."""
FIRST_PAUSE_SECONDS, LONGEST_PAUSE_SECONDS = 0.1, 5.0
NOT_SENT = "%d of %d rows still wait, because the broker has not confirmed them: %s"
SLOW_CLAIM = (
    "%d rows were claimed and not sent: the claim took longer than %g s, the shorter of relay.deadline and half of "
    "relay.lease; lengthen them, or lower relay.batch"
)


class Relay:
    """Sends the messages of the outbox to the broker.  Run as many relays as you like, in as many processes.

    batch: the most rows in one batch.  batch_bytes: when the bodies of a batch have this size, it takes no more rows.
    lease: how long the rows of a batch belong to this relay.  If it dies, other relays can take them after this time.
    poll: how long the relay sleeps when no row waits.  A commit of messages in the same process wakes it earlier.
    deadline: how long claiming and sending a batch may take together, or half of `lease` if that is shorter.
    clean_every: how often the relay removes sent rows that were kept long enough (O7).
    name: must differ from the names of all other relays; None: a new name.
    pulse: is told whether the relay gets its work done, for the health of an application.
    tables: only commits to the outbox with this prefix and schema wake the relay; None: those to any outbox do.
    Raises ConfigurationError that names the wrong argument.
    """

    _log: logging.Logger | logging.LoggerAdapter[logging.Logger] = logger

    def __init__(
        self,
        store: OutboxClaims,
        publisher: Publisher,
        *,
        batch: int = 2000,
        batch_bytes: int = CLAIM_BYTES,
        poll: timedelta = timedelta(milliseconds=50),
        lease: timedelta = timedelta(seconds=15),
        deadline: timedelta = timedelta(seconds=30),
        clean_every: timedelta = timedelta(seconds=10),
        name: str | None = None,
        pulse: Pulse | None = None,
        tables: TableSettings | None = None,
    ) -> None:
        for what, number in (("batch", batch), ("batch_bytes", batch_bytes)):
            check_whole_number(f"relay: {what}", number, least=1)
        for what, length in (("poll", poll), ("lease", lease), ("deadline", deadline), ("clean_every", clean_every)):
            check_time(f"relay: {what}", length)
        need(len(name or "") <= LONGEST_NAME, "relay: name", f"at most {LONGEST_NAME} characters", name)
        self._store, self._publisher, self._pulse = store, publisher, pulse or Pulse("the relay")
        self._batch, self._batch_bytes, self._tables = batch, batch_bytes, tables
        self._poll, self._lease = poll.total_seconds(), lease
        # Half of the lease is left to store the answers while the rows still belong to this relay
        self._patience = min(deadline.total_seconds(), lease.total_seconds() / 2)
        self._clean_every, self._clean_at = clean_every.total_seconds(), time.monotonic()
        self._sending, self._backlog, self._resting = asyncio.Lock(), asyncio.Event(), Resting()
        self.name = name or f"{socket.gethostname()}-{os.getpid()}-{uuid.uuid4().hex[:8]}"

    # Created on first use, because a subclass replaces the logger after this class's constructor
    @cached_property
    def _outage_log(self) -> OutageLog:
        return OutageLog(self._log)

    @cached_property
    def _unsent_log(self) -> OutageLog:
        return OutageLog(self._log)

    async def run(self, stop: anyio.Event) -> None:
        """Send messages until `stop` is set, and then finish the current batch, but for no longer than `lease`.

        While the broker or the database is away, this waits.  Raises errors that need people, such as NotPermitted.
        Cancelled, or out of time: messages of the batch may be sent again, with the same ids.
        """
        tally.count(names.CLAIMS_LOST, number=0)
        with self._ringing() as bell:
            loops = [asyncio.ensure_future(one) for one in (self._lead(stop, bell), self._help(stop))]
            try:
                await self._see_out(loops, stop)
            finally:
                # The tasks must not outlive the store and the publisher.  If this cuts a batch short, some messages are
                # sent while their rows still wait.  After the lease, they are sent again with the same ids
                with anyio.CancelScope(shield=True):
                    await end_tasks(loops)

    async def _see_out(self, loops: Collection[asyncio.Task[None]], stop: anyio.Event) -> None:
        """Wait until all tasks in `loops` have ended, or until one fails, and then raise its error.

        stop: once it is set, this waits no longer than a lease lasts, and then returns even if tasks still run.
        """
        stopping = asyncio.ensure_future(stop.wait())
        try:
            await asyncio.wait([*loops, stopping], return_when=asyncio.FIRST_COMPLETED)
        finally:
            stopping.cancel()
        patience = self._lease.total_seconds()  # there is a limit, because a frozen database never answers
        done, left = await asyncio.wait(loops, timeout=patience, return_when=asyncio.FIRST_EXCEPTION)
        for loop in done:
            loop.result()
        if left:
            self._log.warning(
                "the relay stops without an answer within %g s; what it has in hand is sent again", patience
            )

    async def _lead(self, stop: anyio.Event, bell: Wakeup) -> None:
        while not stop.is_set():
            await self._send_all(self.name, stop, cleans=True)
            if rest := self._resting.seconds():
                await _sleep(rest, stop)
            else:
                await _sleep(self._idle_seconds(), stop, bell)

    def _ringing(self) -> AbstractContextManager[Wakeup]:
        """Return the bell that ends the sleep of an idle relay."""
        return ringing(self._tables)

    def _idle_seconds(self) -> float:
        """Return how long to sleep, now that no row waits."""
        return self._poll

    async def _help(self, stop: anyio.Event) -> None:
        """Act as a second relay while many rows wait, so that one relay can claim rows while the other one sends."""
        while not stop.is_set():
            self._backlog.clear()
            await _sleep(None, stop, self._backlog)
            await self._send_all(f"{self.name}/2", stop, cleans=False)

    async def _send_all(self, owner: str, stop: anyio.Event, *, cleans: bool) -> None:
        """Send rows as `owner` until a claim finds none.  cleans: whether to remove old sent rows in between."""
        pause = RetryDelay(first=FIRST_PAUSE_SECONDS, ceiling=LONGEST_PAUSE_SECONDS)
        while not stop.is_set():
            if cleans:
                await self._clean()
            relayed = await self._turn(owner)
            if relayed == 0:
                return
            if relayed is None:  # its buckets are leased, and no other relay can send their rows before that ends
                await _sleep(pause.longer(), stop)
            else:
                pause.reset()

    async def _turn(self, owner: str) -> int | None:
        """Claim rows as `owner`, send them, and return how many were claimed; None if database or broker was away."""
        # The time counts from before the claim: a relay that was paused after it must not send rows that belong to
        # another one by then
        began = time.monotonic()
        try:
            rows = await self._claim(owner)
            if rows:
                await self._relay_in_time(owner, rows, began)
        except (SQLAlchemyError, BrokerUnavailable, OSError) as error:  # asyncpg's connect raises OSError
            server = "broker" if isinstance(error, BrokerUnavailable) else "database"
            self._outage_log.warning("the relay waits for the %s: %s", server, error)
            self._pulse.trouble = "it waits for the database or the broker"
            return None
        if self._is_full(rows):
            self._backlog.set()
        self._pulse.trouble = None
        return len(rows)

    async def _relay_in_time(self, owner: str, rows: Sequence[OutboxRow], began: float) -> None:
        """Send claimed rows, and tell if that took too long.  began: when the claim did, in monotonic seconds."""
        if time.monotonic() >= began + self._patience:
            self._log.warning(SLOW_CLAIM, len(rows), self._patience)
        self._pulse.has_work()
        try:
            await self._relay(owner, rows, began + self._patience)
        finally:
            self._pulse.has_work()
            if time.monotonic() - began > self._lease.total_seconds():
                tally.count(names.CLAIMS_LOST)  # another relay may have sent the rows too

    async def _claim(self, owner: str) -> Sequence[OutboxRow]:
        """Claim rows under the name `owner`, but none of topics that the broker refuses for now."""
        # To leave out topics costs the database time, so there is a pause after each such claim
        if not self._resting.may_look():
            return []
        resting, began = self._resting.topics(), time.monotonic()
        claiming = self._store.claim(
            owner, limit=self._batch, max_bytes=self._batch_bytes, lease=self._lease, resting=resting
        )
        rows = await self._answered(claiming)
        if resting:
            self._resting.looked(time.monotonic() - began, found=bool(rows))
        return rows

    async def _answered(self, question: Awaitable[T]) -> T:
        """Return the database's answer.  Raises TimeoutError if none comes, for example because a proxy hides that."""
        seconds = max(DATABASE_SECONDS, 2 * self._lease.total_seconds())
        alarm = asyncio.get_running_loop().call_later(SILENT_DATABASE_SECONDS, self._report_silent_database)
        try:
            async with asyncio.timeout(seconds) as limit:
                return await question
        except TimeoutError as error:
            if not limit.expired():
                raise
            raise TimeoutError(f"the database has not answered within {seconds:g} s") from error
        finally:
            alarm.cancel()

    def _report_silent_database(self) -> None:
        self._pulse.trouble = "the database does not answer"
        self._log.warning("the database has not answered for %g s; still waiting", SILENT_DATABASE_SECONDS)

    def _is_full(self, rows: Sequence[OutboxRow]) -> bool:
        return len(rows) == self._batch or sum(len(one.message.body) for one in rows) >= self._batch_bytes

    async def _clean(self) -> None:
        """Remove sent rows that were kept long enough, if it is time to do so."""
        if time.monotonic() < self._clean_at:
            return
        try:
            # Two batches are enough to keep up, and few enough that sending waits only briefly
            removed = await self._answered(self._store.clean(limit=2 * self._batch))
        except (SQLAlchemyError, OSError) as error:  # sending must not wait until old rows are gone
            self._log.warning("removing old sent rows waits: %s", error)
            removed = 0
        if removed < 2 * self._batch:
            self._clean_at = time.monotonic() + self._clean_every

    async def _relay(self, owner: str, rows: Sequence[OutboxRow], deadline: float) -> None:
        """Send the rows that were claimed under the name `owner`, and store the broker's answers.

        deadline: when it is too late to send them, in monotonic seconds.
        """
        began = time.monotonic()
        confirmed: list[OutboxRow] = []
        rejected: list[tuple[OutboxRow, Rejection]] = []
        left: list[Rejection | InDoubt] = []
        try:
            for one, outcome in await self._send(rows, deadline):
                if isinstance(outcome, Confirmation):
                    confirmed.append(one)
                elif isinstance(outcome, Rejection) and _judges_row(outcome):
                    rejected.append((one, outcome))
                    self._log.warning("row %d (%s) rejected: %s", one.position, one.message.id, outcome.detail)
                else:  # an outage is no fault of the row, so nothing is stored, and one line is logged for all rows
                    left.append(outcome)
        finally:
            # This ends the claim at once, also when sending failed
            await self._answered(self._store.settle(owner, confirmed=confirmed, rejected=rejected))
        if confirmed:
            self._pulse.made_progress()
            tally.raise_to(names.RELAY_PROGRESS, (), time.time())
        if left:
            self._unsent_log.warning(NOT_SENT, len(left), len(rows), left[0].detail)
        # A topic works, too, if the broker has rejected a message for a fault of its own.  But if messages that nobody
        # receives fill a whole claim, their topic rests, so that they do not slow down all others
        full = self._is_full(rows)
        took = {one.message.topic for one in confirmed}
        took |= {one.message.topic for one, why in rejected if why.reason is not RejectionReason.UNROUTABLE or not full}
        if confirmed or rejected or left:  # otherwise no row was sent, and no topic is to blame
            self._resting.judge({one.message.topic for one in rows}, took, held_seconds=time.monotonic() - began)
        if confirmed and full:
            self._resting.end_pause()

    async def _send(self, rows: Sequence[OutboxRow], deadline: float) -> Iterable[tuple[OutboxRow, Outcome]]:
        """Send the messages of the rows, and return each row with the broker's answer; nothing if it is too late."""
        async with self._sending:  # the contract of a publisher allows one call at a time
            if time.monotonic() >= deadline:  # then the rows may soon belong to another relay
                return ()
            outcomes = await self._publisher.send([one.message for one in rows], deadline=deadline, chained=True)
        if len(outcomes) != len(rows):  # an outcome must not be taken for that of another row
            raise ValueError(f"the publisher gave {len(outcomes)} outcomes for {len(rows)} messages")
        return zip(rows, outcomes, strict=True)


def _judges_row(rejection: Rejection) -> bool:
    """Return whether the message itself is to blame for its rejection, and not, say, a right that the relay lacks."""
    return rejection.reason.judges_message and not isinstance(rejection.cause, NotPermitted)


async def _sleep(seconds: float | None, *until: anyio.Event | asyncio.Event | Wakeup) -> None:
    """Sleep until one of the events is set, but not longer than `seconds`; None: without a limit."""
    waiting = [asyncio.ensure_future(one.wait()) for one in until]
    try:
        await asyncio.wait(waiting, timeout=seconds, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for one in waiting:
            one.cancel()
