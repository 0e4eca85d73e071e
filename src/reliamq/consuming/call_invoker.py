"""Runs a handler with `call=`: an external call outside any transaction, and then the commit of its result (I6).

    acquire the lease ─► check the inbox ─► the call ─► confirm the lease ─► the handler's transaction ─► release

The inbox is checked under the lease, because the previous holder may have committed just before it released the lease.
A worker can still freeze after the confirmation. The processed id then lets only one of two transactions commit.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from datetime import timedelta
from typing import Any, Protocol

from reliamq.consuming.admission import Admission
from reliamq.consuming.inputs import Copied, Input, NotCopied
from reliamq.consuming.invoker import HandlerInvoker, check_finished
from reliamq.consuming.slots import Slots
from reliamq.consuming.time_limit import CALL, TimeLimit
from reliamq.handlers import Handler, Providers
from reliamq.handlers.handler import Arguments, ExternalCall
from reliamq.spi import Delivery, EffectBusy, EffectGuard, FencingToken, ProcessedId

__all__ = ["CallInvoker", "HeldLease"]

logger = logging.getLogger("reliamq.consuming")

MAX_CALLS_PER_ATTEMPT = 10
"""The limit for calls that are repeated after a conflict, because their results cannot be copied."""


class HeldLease(Protocol):
    """What the guard of `call=` passes to its effect. The lease is renewed until the effect returns."""

    token: FencingToken

    async def run_in_thread(self, function: Callable[[Any], None]) -> None:
        """Call `function` with the token in a thread. After a cancellation, the lease lasts until the thread ends."""
        ...

    async def confirm(self) -> None:
        """Return once the store has renewed the lease.

        Raises:
            LeaseLost: Another worker has taken the lease.
            EffectBusy: The store did not answer.
        """
        ...


class _NotProcessed(Exception):
    """Rolls back the transaction that has checked the inbox."""


class CallInvoker(HandlerInvoker):
    """Makes a handler's external call under a lease, and then calls the handler in its transaction.

    Args:
        handler: The handler.
        call: Its call.
        guard: The guard of its transaction.
        leases: The guard of `call=`.
        providers: The values that the application provides, by type.
        admission: The circuit breaker and the rate limit, which apply to the attempt as a whole.
        slots: The connections for its transactions.
        call_slots: The threads for its call.
    """

    def __init__(
        self,
        handler: Handler,
        call: ExternalCall,
        guard: EffectGuard,
        leases: EffectGuard,
        providers: Providers,
        admission: Admission | None,
        slots: Slots,
        call_slots: Slots,
    ) -> None:
        arguments = _with_result(handler.arguments(providers), call.result_parameter)
        super().__init__(handler, guard, arguments, admission, slots)
        self._call_slots = call_slots
        self._external = call.handler
        self._external_arguments = call.handler.arguments(providers)
        self._leases = leases
        self._calls_with_conflict: dict[ProcessedId, int] = {}

    async def run(self, model: Input, delivery: Delivery, limit: TimeLimit) -> None:
        """Make the call and commit its result, unless the message is a duplicate. Errors of both propagate."""
        identity = self._identity(delivery)
        run_handler = super().run

        async def call_and_commit(lease: HeldLease) -> None:
            if await self._is_processed(identity, limit):
                return

            limit.enter()
            message = model.take()
            result = await self._call_slots.run(limit, self._make_call, message, delivery, limit, lease)
            await lease.confirm()

            if not await run_handler(Copied((message, result)), delivery, limit):
                logger.warning(
                    "message %s, group %s: another worker has committed its result first, so this one is discarded",
                    identity.message_id,
                    identity.group,
                )

        calls = self._calls_with_conflict.pop(identity, 0) + 1
        try:
            await self._leases.apply(identity, call_and_commit)
        except NotCopied as error:
            if calls >= MAX_CALLS_PER_ATTEMPT:
                raise
            self._calls_with_conflict[identity] = calls
            raise EffectBusy(timedelta(seconds=1), str(error)) from error

    async def _is_processed(self, identity: ProcessedId, limit: TimeLimit) -> bool:
        """Return whether the inbox has the message, by inserting its id and rolling back.

        Unlike a query, the insert waits for a commit that is still in progress, and fails if the database could not
        store the result. The guard also confirms the replication of a duplicate, as it does for any handler.
        """
        try:
            await self._apply(identity, _roll_back_async if self._is_async else _roll_back, limit)
        except _NotProcessed:
            return False
        return True

    async def _make_call(self, model: Any, delivery: Delivery, limit: TimeLimit, lease: HeldLease) -> Any:
        """Run the call within the handler's timeout, and return its result."""
        if not self._external.is_async:
            results: list[Any] = []
            await lease.run_in_thread(lambda token: results.append(self._make_call_sync(model, delivery, limit, token)))
            return results[0]

        limit.enter(CALL, self._seconds)
        limit.handler_ran = True
        try:
            return await self._external.function(**self._external_arguments(model, delivery, lease.token))
        finally:
            limit.enter()

    def _make_call_sync(self, model: Any, delivery: Delivery, limit: TimeLimit, token: FencingToken) -> Any:
        limit.enter(CALL, self._seconds)
        limit.handler_ran = True
        limit.thread_effects = self._external.effects
        try:
            result = self._external.function(**self._external_arguments(model, delivery, token))
            check_finished(result, CALL)
            return result
        finally:
            limit.thread_effects = ""
            limit.enter()


def _with_result(arguments: Arguments, result_parameter: str | None) -> Arguments:
    def build(called: tuple[Any, Any], delivery: Delivery, resource: Any) -> dict[str, Any]:
        model, result = called
        built = arguments(model, delivery, resource)
        if result_parameter is not None:
            built[result_parameter] = result
        return built

    return build


def _roll_back(_: object) -> None:
    raise _NotProcessed


async def _roll_back_async(_: object) -> None:
    raise _NotProcessed
