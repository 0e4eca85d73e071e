"""Guards effects outside the user's database (`effects="lease"`), so that a message is not applied twice.

While a handler works, a lease keeps other workers away.  The lease has a fencing token, by which the system that the
handler changes can refuse a worker that is too late (I3).  When the handler has succeeded, a mark says that its effect
is done.  A store keeps leases and marks.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from contextlib import AsyncExitStack
from datetime import timedelta
from types import TracebackType
from typing import Any, Self

import anyio
import anyio.to_thread
from sqlalchemy.exc import SQLAlchemyError

from reliamq.database import is_about_values
from reliamq.idempotency.late_threads import OUTAGE_PAUSE, LateThreads, run_and_report
from reliamq.spi import (
    EffectBusy,
    FencingToken,
    IdempotencyStore,
    LeaseGrant,
    LeaseLost,
    ProcessedId,
    StoreUnavailable,
)

__all__ = ["LeaseGuard"]

logger = logging.getLogger("reliamq.idempotency")


COMPLETE_PAUSE_SECONDS = 0.2
HUNG_SECONDS = 3600.0
"""After this time the lease of a thread that outlived its attempt is given back, because the thread may hang."""


class _Running:
    """A handler that works under a lease."""

    __slots__ = ("grant", "limit", "since")

    def __init__(self, grant: LeaseGrant) -> None:
        self.grant, self.since = grant, time.monotonic()
        self.limit = asyncio.Timeout(None)  # ends the handler when the lease is lost


class LeaseGuard:
    """Keeps a message from being applied twice: by a lease while its handler works, and by a mark afterwards.

    If the process dies after the effect and before the mark, the handler runs again, with a newer fencing token.
    keep: how long marks are kept (I5).  threads: how many plain `def` handlers run at once.
    """

    def __init__(
        self, store: IdempotencyStore, *, lease: timedelta, keep: timedelta = timedelta(days=14), threads: int = 64
    ) -> None:
        self._store, self._lease, self._keep = store, lease, keep
        self._threads = anyio.CapacityLimiter(threads)
        self._running: dict[int, _Running] = {}
        self._late = LateThreads(lease)
        self._stack = AsyncExitStack()

    async def __aenter__(self) -> Self:
        self._tasks = await self._stack.enter_async_context(anyio.create_task_group())
        self._stack.callback(self._tasks.cancel_scope.cancel)
        self._stack.push_async_callback(self._late.wait_for_all)  # runs first, while leases are still renewed
        self._tasks.start_soon(self._renew_for_ever)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool | None:
        return await self._stack.__aexit__(kind, error, trace)

    async def apply(self, identity: ProcessedId, effect: Callable[[Any], Awaitable[None]]) -> bool:
        """See `reliamq.spi.EffectGuard.apply`.  Raises LeaseLost when the lease could not be kept."""
        grant = await self._acquire(identity)
        if grant is None:
            return False
        await self._produce(grant, effect, stops=True)
        return True

    async def _acquire(self, identity: ProcessedId) -> LeaseGrant | None:
        """Take the lease of an effect, or return None if the effect is done.

        Raises EffectBusy if another worker has the lease, or if the store cannot be reached.
        """
        try:
            grant = await self._store.acquire(identity, lease=self._lease)
        except (SQLAlchemyError, OSError) as error:  # the handler has not started, so an outage counts no attempt
            if is_about_values(error):  # the store would never take this id
                raise
            raise EffectBusy(OUTAGE_PAUSE, f"the lease store cannot be reached ({type(error).__name__})") from error
        except StoreUnavailable as error:  # the same, with a text that holds no secret
            raise EffectBusy(OUTAGE_PAUSE, f"the lease store cannot be used: {error}") from error
        if isinstance(grant, LeaseGrant):
            return grant
        if grant.done:
            return None
        raise EffectBusy(timedelta(seconds=grant.busy_seconds))

    async def _produce(self, grant: LeaseGrant, effect: Callable[[Any], Awaitable[None]], *, stops: bool) -> None:
        """Run the handler under its lease, then mark its effect as done.

        stops: whether a cancellation ends the handler; False for a thread.
        """
        try:
            await self._run(_Running(grant), effect)
        except LeaseLost:
            raise
        except Exception:
            await self._abandon(grant)
            raise
        except BaseException:  # cancelled
            if stops:  # a thread may run on, and has its lease until that runs out
                await self._abandon(grant)
            raise
        await self._complete(grant)

    async def _complete(self, grant: LeaseGrant) -> None:
        """Mark the effect as done.  Raises LeaseLost if another worker has the lease, or an error of the store."""
        try:
            completed = await self._store.complete(grant, result=None, keep=self._keep)
        except BaseException as error:
            # After a cancellation or a short outage it tries again, because an effect without a mark would be repeated
            with anyio.CancelScope(shield=True):
                completed = await self._complete_after(error, grant)
            if isinstance(error, asyncio.CancelledError):
                raise
        if not completed:
            raise _lost(grant.identity)

    async def _complete_after(self, error: BaseException, grant: LeaseGrant) -> bool:
        """Try again to mark an effect as done, and return False if another worker has the lease.

        error: what the first try raised.  If no try succeeds in the time of one lease, raises the last error.
        """
        deadline = anyio.current_time() + self._lease.total_seconds()
        while True:
            if not isinstance(error, asyncio.CancelledError):
                logger.warning("an effect cannot be marked as done, trying again: %s", error)
                await anyio.sleep(COMPLETE_PAUSE_SECONDS)
            try:
                with anyio.fail_after(deadline - anyio.current_time()):
                    return await self._store.complete(grant, result=None, keep=self._keep)
            except Exception as failure:
                if anyio.current_time() + COMPLETE_PAUSE_SECONDS > deadline:
                    raise
                error = failure

    async def _run(self, running: _Running, effect: Callable[[Any], Awaitable[None]]) -> None:
        """Run the handler while its lease is renewed.  Raises LeaseLost if the lease could not be kept."""
        self._running[id(running)] = running
        try:
            async with running.limit:
                await effect(_token(running.grant))
        except TimeoutError as error:
            if running.limit.expired():
                raise _lost(running.grant.identity) from error
            raise
        finally:
            del self._running[id(running)]

    # --- threads ---------------------------------------------------------------------------------------------------

    async def apply_in_thread(self, identity: ProcessedId, effect: Callable[[Any], None]) -> bool:
        """See `reliamq.spi.EffectGuard.apply_in_thread`."""
        await self._late.wait_for(identity)
        grant = await self._acquire(identity)
        if grant is None:
            return False
        ended: Future[bool] = Future()

        async def in_thread(token: Any) -> None:
            try:
                await anyio.to_thread.run_sync(
                    run_and_report, effect, token, ended, abandon_on_cancel=True, limiter=self._threads
                )
            except asyncio.CancelledError:
                if ended.cancel():  # the thread has not begun, and never will
                    await self._abandon(grant)
                else:  # the thread runs on under its lease, and the next attempt waits for it
                    self._tasks.start_soon(self._see_out, grant, ended, self._late.add(identity))
                raise

        await self._produce(grant, in_thread, stops=False)
        return True

    async def _see_out(self, grant: LeaseGrant, ended: Future[bool], note_end: Callable[[], None]) -> None:
        """Renew the lease of a thread that outlived its attempt.  If the thread succeeds, mark its effect as done."""

        async def rest(_: Any) -> None:
            async with asyncio.timeout(HUNG_SECONDS):
                if not await asyncio.wrap_future(ended):
                    raise RuntimeError("the handler failed")

        try:
            await self._produce(grant, rest, stops=False)
        except Exception as error:  # the attempt has failed already, and the next one runs the handler again
            logger.warning("message %s: a thread that outlived its attempt: %r", grant.identity.message_id, error)
        finally:
            note_end()

    # --- leases ----------------------------------------------------------------------------------------------------

    async def _abandon(self, grant: LeaseGrant) -> None:
        """Give the lease back, so that the next attempt can start at once."""
        try:
            with anyio.fail_after(self._lease.total_seconds(), shield=True):
                await self._store.abandon(grant)
        except Exception as error:  # the error of the handler says more, and the lease runs out by itself
            logger.warning("a lease cannot be given back and will run out: %r", error)

    async def _renew_for_ever(self) -> None:
        every = self._lease.total_seconds() / 3
        while True:
            await anyio.sleep(every / 2)
            for running in [one for one in self._running.values() if time.monotonic() - one.since > every / 2]:
                await self._renew(running)

    async def _renew(self, running: _Running) -> None:
        try:
            kept = await self._store.extend(running.grant, lease=self._lease)
        except Exception as error:  # the store is away; whether the lease was kept shows when the effect is marked
            logger.warning("a lease cannot be renewed, trying again: %s", error)
            return
        if not kept and id(running) in self._running and not running.limit.expired():
            running.limit.reschedule(0)  # stop it now


def _token(grant: LeaseGrant) -> FencingToken:
    one = grant.identity
    return FencingToken(f"{one.topic}/{one.group}/{one.message_type}/{one.message_id}", grant.token)


def _lost(identity: ProcessedId) -> LeaseLost:
    return LeaseLost(identity.group, identity.message_id, "its effect took longer than the lease could be kept")
