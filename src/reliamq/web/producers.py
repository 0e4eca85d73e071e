"""The outbox and the publisher that endpoints receive, bound to the session and the tenant of their request."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from datetime import timedelta
from functools import wraps
from typing import Any, Concatenate

from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from reliamq import outbox
from reliamq.spi import Confirmation
from reliamq.spi.messages import NO_HEADERS
from reliamq.topics import DEFAULT_DEADLINE, Topic

__all__ = ["Outbox", "Publisher", "SyncOutbox"]


def _bind_session[**P, R](function: Callable[Concatenate[Any, P], R]) -> Callable[Concatenate[_Adding, P], R]:
    @wraps(function)
    def method(self: _Adding, /, *args: P.args, **kwargs: P.kwargs) -> R:
        return function(self.session, *args, **kwargs)

    return method


class _Adding:  # the outboxes are not dataclasses, because Litestar would validate their fields
    session: Any

    add = _bind_session(outbox.add)
    add_all = _bind_session(outbox.add_all)


class Outbox(_Adding):
    """The functions `add`, `add_all` and `cancel` of `reliamq.outbox`, bound to an `AsyncSession`."""

    def __init__(self, session: AsyncSession) -> None:
        self.session: AsyncSession = session

    async def cancel(self, topic: Topic[Any], id: str) -> bool:
        """Cancel a delayed message. See `reliamq.outbox.cancel`."""
        return await outbox.cancel(self.session, topic, id)


class SyncOutbox(_Adding):
    """Like `Outbox`, but bound to a synchronous `Session`."""

    def __init__(self, session: Session) -> None:
        self.session: Session = session

    def cancel(self, topic: Topic[Any], id: str) -> bool:
        """Cancel a delayed message. See `reliamq.outbox.cancel`."""
        return outbox.cancel(self.session, topic, id)


class Publisher:
    """Publishes directly to the broker, outside of any transaction.

    Args:
        tenant: The tenant that the messages belong to, if the application has tenants.
    """

    def __init__(self, tenant: str | None = None) -> None:
        self.tenant = tenant

    async def publish[M](
        self,
        topic: Topic[M],
        model: M,
        *,
        id: str | None = None,  # the field's name in CloudEvents
        headers: Mapping[str, str] = NO_HEADERS,
        deadline: timedelta = DEFAULT_DEADLINE,
        delay: timedelta | None = None,
    ) -> Confirmation:
        """Publish a message. See `reliamq.topics.Topic.publish` for the parameters and errors."""
        return await topic.publish(model, id=id, headers=headers, deadline=deadline, delay=delay, tenant=self.tenant)
